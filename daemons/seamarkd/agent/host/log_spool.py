"""Keeps the ranks of a standalone job independent of the disk with their logs.

Each rank writes to a *spool*, which is a file in memory. So its writes neither fail nor wait, also those of its child
processes and of C code. ``seamark run`` prints the spools, and a thread appends them to the log files. If that fails,
the text stays in memory until the disk takes it, up to the size limit of a log. If the terminal falls behind by more
than that, the thread moves the unprinted text to the disk (``log_backlog.py``).

The ranks of a standing cluster write to their log files directly, because they outlive their agent.
"""

from __future__ import annotations

import ctypes
import logging
import os
import select
import threading
from collections.abc import Callable
from contextlib import AbstractContextManager, nullcontext, suppress
from pathlib import Path
from typing import Self

from seamark._base.disk_space import is_out_of_room
from seamark._base.system_calls import memfd_create
from seamarkd.agent.host.log_backlog import Backlog
from seamarkd.agent.host.log_files import TAIL_BYTES
from seamarkd.agent.host.log_limits import BLOCK, LogLimits, punch_hole, shorten
from seamarkd.agent.host.log_reading import Piece
from seamarkd.agent.host.log_streams import stream_changes
from seamarkd.agent.host.own_logs import LIBC, create_log

log = logging.getLogger(__name__)

NO_RANK = -1
"""Stands for the rank in the spool of a fork server or a TCPStore."""
PIECE_BYTES = 1 << 16
FREED_AT_ONCE = 1 << 18
LARGEST_BURST = 1 << 30
"""The bytes that may wait in memory for a log file that has to stay whole."""
GATHER = 0.01
"""Seconds between two copies, so that a rank that prints all the time does not keep the thread busy."""
RETRY = 1.0
"""Seconds between two tries to write to a full disk. It is also the delay of a log on a host without inotify."""
CLOSE_TIMEOUT = 10.0
"""Seconds for which the end of the command waits for a disk that does not answer."""
IN_MODIFY = 0x2


def first_needed(size: int, unread: int, limit: int) -> int:
    """Returns the offset before which a spool's memory can be freed.

    Args:
        size: the length of the spool.
        unread: the first offset that the log file still lacks.
        limit: the most bytes to keep for it.
    """
    if size - unread > limit:
        # As in a log file, half is freed at once, so that there are few gaps.
        unread = size - limit // 2
    # The end stays in any case, for the report of a failure.
    return max(0, min(unread, size - TAIL_BYTES)) // BLOCK * BLOCK


def create_log_if_room(wanted: Path) -> Path | None:
    """Calls `create_log`, or returns None if a full disk would keep the new file from being marked as Seamark's."""
    return None if not os.path.lexists(wanted) and is_out_of_room(wanted.parent, BLOCK) else create_log(wanted)


class Spool:
    """The output for one log file. Any thread may read it, but only one may copy or close it.

    Attributes:
        path: the log file.
        address, stderr_address: the paths at which other processes open the spool and its stderr copy.

    With ``is_whole``, the log file is never shortened.
    """

    def __init__(
        self, path: Path, rank: int, generation: int, limit: int, *, is_printed: bool, is_whole: bool = False
    ) -> None:
        self._is_whole = is_whole
        self.path, self.rank, self.generation = path, rank, generation
        self._limit, self._is_printed = limit, is_printed
        self._text, self._stderr = memfd_create("seamark-output"), memfd_create("seamark-stderr")
        descriptors = f"/proc/{os.readlink('/proc/self')}/fd"
        self.address, self.stderr_address = f"{descriptors}/{self._text}", f"{descriptors}/{self._stderr}"
        self._file: int | None = None
        self._start = self._copied = self._printed = 0
        """The offsets up to which the text is freed, is in the log file, and is printed."""
        self._backlog = Backlog(path.parent)
        self._moved = 0
        """The offset up to which the terminal needs no memory, because the text is in the backlog or given up."""
        self._lock, self._is_closed = threading.Lock(), False

    @property
    def is_copied(self) -> bool:
        """Whether the log file has all the text."""
        with self._lock:
            return self._size() <= self._copied

    @property
    def is_shown(self) -> bool:
        """Whether the terminal has all the text that it shows."""
        with self._lock:
            return not self._is_printed or self._size() <= self._printed

    def read(self, offset: int, lines: int = 0) -> Piece:
        """Returns the next piece for the terminal, which needs nothing before ``offset`` any more."""
        with self._lock:
            if self._is_closed:
                return Piece(offset, offset, b"", [])
            size = self._size()
            self._printed = offset = offset if offset <= size else 0
            if piece := self._backlog.read(offset, size):
                return piece
            offset, data = self._piece_at(offset, size)
            changes = stream_changes(data, os.pread(self._stderr, len(data), offset)) if data else []
            return Piece(offset, size, data, changes)

    def copy(self) -> None:
        """Appends the new text to the log file. After an OSError, the next call continues with the rest."""
        with self._lock:
            end = self._size()
        file = self._open_file()
        while self._copied < end:
            with self._lock:
                offset, data = self._piece_at(self._copied, end := min(end, self._size()))
            if offset > self._copied:
                missing = offset - self._copied
                os.write(file, f"\nseamark: {missing:,} bytes are missing here: the disk did not take them\n".encode())
                self._copied = offset
            self._copied += os.write(file, data)

    def move_unprinted(self) -> None:
        """Moves old text from memory to the backlog if the terminal is far behind. Without room there, it is lost."""
        with self._lock:
            size = self._size()
            if size - self._first_unprinted(size) <= self._limit:
                return
        while True:
            with self._lock:
                is_truncated = self._size() < size
                offset = self._first_unprinted(size)
                if is_truncated or size - offset <= self._limit // 2:
                    return
                text = os.pread(self._text, PIECE_BYTES, offset)
                text = text[: text.rfind(b"\n") + 1] or text
                stderr = os.pread(self._stderr, len(text), offset)
            self._backlog.add(offset, text, stderr)
            with self._lock:
                self._moved = offset + len(text)

    def close(self) -> None:
        """Frees the memory, and closes the log file."""
        with self._lock:
            self._is_closed = True
            self._backlog.clear()
            os.close(self._text)
            os.close(self._stderr)
        with suppress(OSError):
            if self._file is not None:
                os.close(self._file)
                if not self._is_whole:
                    shorten(self.path, self._limit)

    def _open_file(self) -> int:
        if self._file is None:
            self.path.parent.mkdir(parents=True, exist_ok=True)
            if (path := create_log_if_room(self.path)) is None:
                raise OSError(0, "its disk is full")
            self._file = os.open(path, os.O_WRONLY | os.O_APPEND | os.O_CREAT | os.O_CLOEXEC, 0o600)
        return self._file

    def _first_unprinted(self, size: int) -> int:
        """Returns the offset from which the terminal needs the text in memory."""
        return max(self._printed, self._moved) if self._is_printed else size

    def _size(self) -> int:
        """Returns the length of the text, and frees what nobody needs."""
        size = os.fstat(self._text).st_size
        if size < max(self._copied, self._printed, self._moved):
            # The script has opened /dev/stdout for writing, which truncates it.
            self._start = self._copied = self._printed = self._moved = 0
            self._backlog.clear()
        start = first_needed(size, max(self._copied, self._start), LARGEST_BURST if self._is_whole else self._limit)
        start = min(start, self._first_unprinted(size) // BLOCK * BLOCK)
        if start >= self._start + FREED_AT_ONCE:
            self._start = start
            punch_hole(self._text, start)
            punch_hole(self._stderr, start)
        return size

    def _piece_at(self, offset: int, end: int) -> tuple[int, bytes]:
        """Reads from ``offset``, or from the first whole line that is left if that part was freed."""
        start = max(offset, self._start)
        data = os.pread(self._text, max(0, min(PIECE_BYTES, end - start)), start)
        skipped = data.find(b"\n") + 1 if start > offset else 0
        return start + skipped, data[skipped:]


class LogSpools:
    """The spools of a job on this host. They are copied to their log files during a ``with`` block.

    Attributes:
        is_printed: says whether the terminal shows a rank. Its text is then kept until it is printed.
    """

    def __init__(self, limits: LogLimits = LogLimits()) -> None:  # noqa: B008 - frozen
        self.is_printed: Callable[[int], bool] = lambda _: False
        self._limits = limits
        self._spools: dict[Path, Spool] = {}
        self._thread = threading.Thread(target=self._copy_until_closed, name="seamark-spools", daemon=True)
        self._has_warned = False

    def __enter__(self) -> Self:
        self._changes = LIBC.inotify_init1(os.O_CLOEXEC)
        self._closed, self._closing = os.pipe()
        self._thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        os.close(self._closing)
        self._thread.join(CLOSE_TIMEOUT)

    def all(self) -> list[Spool]:
        """Returns the spools that are open."""
        return list(self._spools.values())

    def get(self, path: Path) -> Spool | None:
        """Returns the spool for the log file ``path``, if it has one."""
        return self._spools.get(path)

    def open(self, path: Path, rank: int = NO_RANK, generation: int = 0, *, is_whole: bool = False) -> Spool:
        """Returns the spool for the log file ``path``, and creates it if it is missing."""
        if (spool := self._spools.get(path)) is None:
            is_printed = rank != NO_RANK and self.is_printed(rank)
            spool = Spool(path, rank, generation, self._limits.max_bytes, is_printed=is_printed, is_whole=is_whole)
            LIBC.inotify_add_watch(self._changes, os.fsencode(spool.address), ctypes.c_uint32(IN_MODIFY))
            self._spools[path] = spool
            # This wakes the thread, which creates the log file.
            os.truncate(spool.address, 0)
        return spool

    def _copy_until_closed(self) -> None:
        events, closed = select.poll(), select.poll()
        closed.register(self._closed, select.POLLIN)
        for descriptor in (self._closed, self._changes) if self._changes >= 0 else (self._closed,):
            events.register(descriptor, select.POLLIN)
        is_last = False
        while not is_last:
            ready = dict(events.poll(RETRY * 1_000))
            if self._changes in ready:
                os.read(self._changes, PIECE_BYTES)
            is_last = self._closed in ready
            has_copied_all = all([self._copy(spool) for spool in self.all()])  # noqa: C419 - each is tried
            self._close_finished(everything=is_last)
            closed.poll((GATHER if has_copied_all else RETRY) * 1_000)
        for descriptor in (self._closed, self._changes):
            with suppress(OSError):
                os.close(descriptor)

    def _copy(self, spool: Spool) -> bool:
        try:
            spool.move_unprinted()
            spool.copy()
        except OSError as error:
            if not self._has_warned:
                self._has_warned = True
                log.warning(
                    "seamark: the logs in %s can't be written (%s). The job goes on, and its output is written there "
                    "if that works again before it ends",
                    spool.path.parent,
                    error.strerror,
                )
            return False
        return True

    def _close_finished(self, *, everything: bool) -> None:
        """Closes the spools of earlier generations once they are printed, and copied or too old for a log file."""
        spools = self.all()
        newest = max((spool.generation for spool in spools), default=0)
        for spool in spools:
            age = 0 if spool.rank == NO_RANK else newest - spool.generation
            is_logged = age >= self._limits.generations or spool.is_copied
            if everything or (age and is_logged and spool.is_shown):
                del self._spools[spool.path]
                spool.close()


def spooling() -> AbstractContextManager[LogSpools | None]:
    """Returns new spools. The context gives None if other processes can't open them, or their memory can't be freed."""
    with suppress(OSError), open(memfd_create("seamark-output"), "wb") as file:
        punch_hole(file.fileno(), BLOCK)
        # The descriptors of a privileged program belong to root.
        if os.lstat(f"/proc/self/fd/{file.fileno()}").st_uid == os.geteuid():
            return LogSpools()
    return nullcontext()
