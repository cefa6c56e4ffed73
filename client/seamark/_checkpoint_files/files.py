"""File naming in a checkpoint directory, and helpers to rename, lock and remove files safely."""

from __future__ import annotations

import ctypes
import errno
import os
import re
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Literal

from seamark._base.files import fsync as fsync
from seamark._base.files import lock as lock
from seamark._base.files import move as move
from seamark._base.urls import refuse_url
from seamark._checkpoint_files.marks import CheckpointError

PAUSE = 0.01
"""Seconds between two attempts to get a lock that another process has."""
STEP = "step_([0-9]{8}|[1-9][0-9]{8,})"

Claim = Literal["locked", "held", "unknown", "gone"]

_WRITE_AND_WAIT = 7
"""All three flags of sync_file_range(2)."""
_libc = ctypes.CDLL(None, use_errno=True)


def path_of(folder: Path, step: int) -> Path:
    return folder / f"step_{step:08d}.pt"


def marker_of(path: Path) -> Path:
    """The path of the marker of ``step_00000042.pt`` or ``step_00000042.pt.quarantined``."""
    return path.with_name(path.name.replace(".pt", ".done"))


def step_of(path: Path) -> int:
    match = re.fullmatch(STEP + r"\.pt", path.name)
    if match is None:
        raise CheckpointError(f"{path} is not a checkpoint of Seamark: those are named like step_00000042.pt.")
    return int(match[1])


def names_in(folder: Path) -> list[str]:
    try:
        return os.listdir(folder)
    except FileNotFoundError:
        return []


def steps(names: list[str], suffix: str) -> set[int]:
    """The steps that have a file with this suffix. The name alone does not prove that Seamark wrote it."""
    pattern = re.compile(STEP + re.escape(suffix))
    return {int(match[1]) for name in names if (match := pattern.fullmatch(name))}


def make_directory(folder: Path) -> None:
    """Create a directory and its missing parents, each on disk before anything is created in it."""
    refuse_url(folder)
    if folder.is_dir():
        return
    make_directory(folder.parent)
    folder.mkdir(exist_ok=True)
    fsync(folder.parent)


def write_back(descriptor: int, size: int) -> None:
    """Wait until a file's first bytes are written, drop them from the page cache, and begin to write the rest.

    fsync would also commit the journal each time, and a mounted object store would upload the whole file.
    """
    if size and _libc.sync_file_range(descriptor, ctypes.c_int64(0), ctypes.c_int64(size), _WRITE_AND_WAIT):
        number = ctypes.get_errno()
        # The kernel reports a failed write only once, so the fsync at the end would succeed.
        if number not in (errno.ENOSYS, errno.EOPNOTSUPP, errno.EINVAL, errno.ESPIPE, errno.EPERM):
            raise OSError(number, os.strerror(number))
    with suppress(OSError):
        os.posix_fadvise(descriptor, 0, 0, os.POSIX_FADV_DONTNEED)


def is_called(descriptor: int, path: Path) -> bool:
    """Returns whether ``path`` still refers to the open file, which may be renamed or removed while being locked."""
    try:
        return os.path.samestat(os.fstat(descriptor), os.lstat(path))
    except FileNotFoundError:
        return False


@contextmanager
def claimed(path: Path, *, shared: bool = False) -> Iterator[Claim]:
    """Lock a file within the block. If the result is "locked", no other process saves or removes it.

    It is "held" if another process has the lock, "gone" if the file does not exist, and "unknown" if the file system
    has no locks or this process has no permission. Use `shared` for a file that may be a user's: then it is opened only
    for reading.
    """
    try:
        # Opened for writing, because network file systems need that for an exclusive lock.
        descriptor = os.open(path, (os.O_RDONLY if shared else os.O_RDWR) | os.O_CLOEXEC | os.O_NONBLOCK)
    except FileNotFoundError:
        yield "gone"
        return
    except OSError:
        yield "unknown"
        return
    try:
        state = lock(descriptor, shared=shared)
        yield state if is_called(descriptor, path) else "gone"
    finally:
        os.close(descriptor)
