"""Limits the size of log files while workers write to them.

A worker appends to its file itself (O_APPEND), so it needs no reader, and can't be told to open another file. The agent
therefore frees the oldest half of a file in place, by punching a hole (``fallocate(2)``). No line is lost, and offsets
stay valid for programs that follow the file. ``ls`` shows the size of all that was ever written, ``du`` what is left.

Some file systems can't punch holes (NFS before 4.2). There the agent copies the file to ``.1`` and empties it, like
logrotate's ``copytruncate``. Lines that are written meanwhile are lost. It does the same on FUSE, where a hole would
remove the file's label (``own_logs.py``).

Text that ``seamark run`` has yet to print stays beyond the limit, as far as `backlog_room` allows.
"""

from __future__ import annotations

import ctypes
import errno
import logging
import os
import queue
import shutil
import threading
import time
from collections.abc import Iterable, Mapping
from pathlib import Path

from msgspec import Struct

from seamark._base.disk_space import free_bytes
from seamark._base.timers import next_beat
from seamarkd.agent.host.full_disk import make_room
from seamarkd.agent.host.log_readers import LogReaders
from seamarkd.agent.host.own_logs import JOBS_DIRECTORIES, create_log, is_own_open, label_of

log = logging.getLogger(__name__)

BLOCK = 4_096
"""File system block size in bytes. Only whole blocks can be freed."""
CHECK_INTERVAL = 1.0
"""Seconds between two checks. A file may exceed its limit by what its worker writes in this time."""
ROOM_INTERVAL = 30.0
"""Seconds until the next try to make room on a disk, if the last one did not free enough."""
CLOSE_TIMEOUT = 2.0
BACKLOG_SHARE = 10
"""A rank's unprinted output may take ``1 / BACKLOG_SHARE`` of the free disk space."""
LARGEST_BACKLOG = 4 << 30
"""The most bytes of a rank's unprinted output. The free space of a disk says nothing about a quota."""
FALLOC_FL_KEEP_SIZE = 0x01
FALLOC_FL_PUNCH_HOLE = 0x02


class LogLimits(Struct, frozen=True):
    """How much of a rank's output is kept.

    Attributes:
        max_bytes: the disk space of each file.
        generations: how many files each rank has.
        jobs_directory: has a directory for each job, which names the job's log directory; empty: none.
    """

    max_bytes: int = 64 << 20
    generations: int = 4
    jobs_directory: str = ""


def bytes_to_free(size: int, allocated: int, limit: int) -> int:
    """How many bytes to free at the beginning of a file, so that half of the limit stays.

    Args:
        size: the length of the file.
        allocated: its disk space.
        limit: its maximum disk space.
    """
    return 0 if allocated <= limit else max(0, size - limit // 2) // BLOCK * BLOCK


def backlog_room(directory: Path) -> int:
    """Returns the bytes that a rank's unprinted output may take in ``directory``. The rest is for checkpoints."""
    return int(min(LARGEST_BACKLOG, free_bytes(directory) / BACKLOG_SHARE))


def shorten(path: Path, limit: int, unread: int | None = None) -> None:
    """Frees the oldest part of a file that has more than ``limit`` bytes of disk space, if Seamark created the file.

    The text from the offset ``unread`` on stays if there is room for it.

    Raises:
        OSError: the file can't be opened or shortened.
    """
    try:
        descriptor = os.open(path, os.O_WRONLY | os.O_NOFOLLOW | os.O_NONBLOCK | os.O_CLOEXEC)
    except FileNotFoundError:
        return
    try:
        status = os.fstat(descriptor)
        allocated = status.st_blocks * 512
        length = bytes_to_free(status.st_size, allocated, limit)
        if not length or not is_own_open(path, descriptor):
            return
        if unread is None or allocated > limit + backlog_room(path.parent):
            unread = status.st_size
        length = min(length, unread // BLOCK * BLOCK)
        label = label_of(descriptor)
        if not length or (not label and _has_freed(descriptor, length)):
            return
        if unread >= status.st_size:
            _copy(path, len(label), create_log(path.with_name(f"{path.name}.1")))
            os.ftruncate(descriptor, len(label))
    finally:
        os.close(descriptor)


def _has_freed(descriptor: int, length: int) -> bool:
    try:
        punch_hole(descriptor, length)
    except OSError as error:
        if error.errno not in (errno.EOPNOTSUPP, errno.ENOSYS):
            raise
        return False
    return True


def _copy(path: Path, offset: int, target: Path) -> None:
    """Replaces all of ``target`` but its label with the text of a file from ``offset`` on."""
    with path.open("rb") as source, target.open("ab") as copy:
        source.seek(offset)
        copy.truncate(len(label_of(copy.fileno())))
        shutil.copyfileobj(source, copy)


def punch_hole(descriptor: int, length: int) -> None:
    """Frees the first bytes of a file. They read as zeros, and the file keeps its size.

    Raises:
        OSError: EOPNOTSUPP if the file system has no holes, or another error.
    """
    fallocate = ctypes.CDLL(None, use_errno=True).fallocate
    fallocate.argtypes = (ctypes.c_int, ctypes.c_int, ctypes.c_int64, ctypes.c_int64)
    if fallocate(descriptor, FALLOC_FL_KEEP_SIZE | FALLOC_FL_PUNCH_HOLE, 0, length):
        number = ctypes.get_errno()
        raise OSError(number, os.strerror(number))


class LogWatch:
    """Keeps the log files of a node's jobs below their limit, and makes room on full disks.

    It has its own thread, so that a slow disk delays no heartbeat.

    Args:
        limit: the maximum disk space of a file, in bytes.
        jobs_directory: has a directory for each job; empty: none.

    Attributes:
        readers: the commands whose unread text is kept.
    """

    def __init__(self, limit: int, jobs_directory: str = "") -> None:
        self.readers = LogReaders()
        self._limit = limit
        state = Path(jobs_directory).parent
        self._jobs_directories = [state / name for name in JOBS_DIRECTORIES] if jobs_directory else []
        self._make_room_at = 0.0
        self._files: Mapping[str, frozenset[Path]] = {}
        """The log files of each job. The mapping is replaced rather than mutated, because the thread reads it."""
        self._finished: queue.SimpleQueue[tuple[str, Path]] = queue.SimpleQueue()
        """Files that are complete and need a last check, each after its job."""
        self._failed: set[Path] = set()
        self._changed = threading.Event()
        self._closed = False
        self._thread: threading.Thread | None = None

    def watch(self, job: str, paths: Iterable[Path]) -> None:
        """Sets the log files to monitor for a job. Pass no paths once the job has ended."""
        before, now = self._files.get(job, frozenset()), frozenset(paths)
        others = {name: files for name, files in self._files.items() if name != job}
        self._files = {**others, job: now} if now else others
        for path in before - now:
            self._finished.put((job, path))
        if self._thread is None and now:
            self._thread = threading.Thread(target=self._run, name="seamark-logs", daemon=True)
            self._thread.start()
        self._changed.set()

    def close(self) -> None:
        """Checks all files a last time. Waits no longer than ``CLOSE_TIMEOUT`` for a disk that does not answer."""
        self._closed = True
        self._changed.set()
        if self._thread is not None:
            self._thread.join(CLOSE_TIMEOUT)

    def _run(self) -> None:
        while not self._closed:
            now = time.monotonic()
            is_idle = not self._files and self._finished.empty()
            self._changed.wait(None if is_idle else next_beat(now, CHECK_INTERVAL) - now)
            self._changed.clear()
            for _ in range(self._finished.qsize()):
                job, path = self._finished.get()
                if self._check(job, path):
                    self._finished.put((job, path))
            for job, paths in self._files.items():
                for path in paths:
                    self._check(job, path)
            if time.monotonic() >= self._make_room_at:
                in_use = {path.parent for paths in self._files.values() for path in paths}
                enough = make_room(self._jobs_directories, in_use)
                self._make_room_at = 0.0 if enough else time.monotonic() + ROOM_INTERVAL

    def _check(self, job: str, path: Path) -> bool:
        """Shortens a file, and returns whether a command still reads it."""
        unread = self.readers.first_unread(job, path, time.monotonic())
        try:
            shorten(path, self._limit, unread)
        except OSError as error:
            if path not in self._failed:
                self._failed.add(path)
                log.error("can't keep %s below %d bytes: %s", path, self._limit, error)
        return unread is not None
