"""When a disk is full of logs, the agent removes logs of ended jobs, the oldest first.

It removes only files that Seamark created, and none in a directory where a process still writes a log. The kernel tells
which files are open for writing, in other containers too: it grants no read lease on them.
"""

from __future__ import annotations

import fcntl
import logging
import os
import signal
from collections.abc import Collection, Iterable
from contextlib import closing, suppress
from io import FileIO
from pathlib import Path

from seamarkd.agent.host.log_directories import find_log_directory, jobs_with_logs
from seamarkd.agent.host.own_logs import is_own, remove_log

log = logging.getLogger(__name__)

KEPT_FREE = 64 << 20
"""Bytes that must be free for the logs of running jobs."""
KEPT_SHARE = 20
"""On a small disk, only ``1 / KEPT_SHARE`` of its size must be kept free."""
F_SETSIG = 10
"""The ``F_SETSIG`` command of fcntl(2)."""
FULL = 1 << 16
"""Free bytes below which a disk counts as full, and thus as a possible cause of a worker's failure."""


def missing_bytes(size: int, free: int) -> int:
    """How many bytes to free on a disk of this size."""
    return max(0, min(KEPT_FREE, size // KEPT_SHARE) - free)


def is_full(directory: Path) -> bool:
    """Whether the disk of this directory has no room for more output."""
    try:
        disk = os.statvfs(directory)
    except OSError:
        return False
    return disk.f_bavail * disk.f_frsize < FULL


def make_room(jobs_directories: Iterable[Path], in_use: Collection[Path]) -> bool:
    """Removes logs of ended jobs from disks on which running jobs have too little room.

    Args:
        jobs_directories: have a directory for each job.
        in_use: the log directories of this agent's running jobs.

    Returns:
        whether all disks have enough room now.
    """
    enough = True
    for directory in in_use:
        with suppress(OSError):
            if _missing(directory):
                _remove_oldest(jobs_directories, in_use, directory)
                enough = enough and not _missing(directory)
    return enough


def _missing(directory: Path) -> int:
    disk = os.statvfs(directory)
    return missing_bytes(disk.f_blocks * disk.f_frsize, disk.f_bavail * disk.f_frsize)


def _remove_oldest(jobs_directories: Iterable[Path], in_use: Collection[Path], full: Path) -> None:
    device = full.stat().st_dev
    directories = {
        found
        for parent in jobs_directories
        for job in jobs_with_logs([parent])
        if (found := find_log_directory([parent], job))
    }
    ended = [(files, candidate) for candidate in directories - set(in_use) if (files := _own_logs(candidate, device))]
    missing = _missing(full)
    for files, directory in sorted(ended, key=lambda found: max(path.stat().st_mtime for path in found[0])):
        if missing <= 0:
            return
        if any(is_written(path) for path in files):
            continue
        # Don't ask the disk again: it frees a file only when no process has it open, even for reading.
        missing -= sum(path.stat().st_blocks * 512 for path in files)
        for path in files:
            remove_log(path)
        log.warning("the disk of %s is full: the logs of an ended job in %s were removed", full, directory)


def _own_logs(directory: Path, device: int) -> list[Path]:
    """Seamark's log files in this directory, if it is on this disk."""
    try:
        if directory.stat().st_dev != device:
            return []
        return [path for path in directory.iterdir() if is_own(path)]
    except OSError:
        return []


def is_written(path: Path) -> bool:
    """Whether a process has this file open for writing. True if that can't be found out."""
    try:
        with closing(FileIO(path, opener=_open_for_reading)) as file:
            # If a process opens the file now, it waits until the lease is gone, and this process gets a signal. The
            # default signal (SIGIO) would end this process.
            fcntl.fcntl(file, F_SETSIG, signal.SIGURG)
            fcntl.fcntl(file, fcntl.F_SETLEASE, fcntl.F_RDLCK)
    except OSError:
        return True
    return False


def _open_for_reading(path: str, _: int) -> int:
    return os.open(path, os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK | os.O_CLOEXEC)
