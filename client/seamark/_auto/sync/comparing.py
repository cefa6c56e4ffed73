"""Compares a file on this host with a stored output, by nothing but its content, size and modification time."""

from __future__ import annotations

import contextlib
import os
import stat
from collections.abc import Iterator
from enum import Enum, auto
from typing import BinaryIO

from seamark._auto.sync.lists import CHUNK_BYTES, OutputEntry, digest_of


class FileVersion(Enum):
    """What this host has at the path of a stored output."""

    MISSING = auto()
    SAME = auto()
    LATER = auto()
    """A version that the run has written after the stored one. It stays."""
    REPLACEABLE = auto()
    """Another version that the run has stored, and that the checkpoint does not need."""
    UNKNOWN = auto()
    """Something that is not provably the run's. Both are kept."""


def stamp_of(size: int, mtime: int) -> str:
    """Returns a text that tells the versions of a file apart; empty if its file system has only whole seconds."""
    return f"{size} {mtime}" if mtime % 1_000_000_000 else ""


def version_at(path: str, entry: OutputEntry, *, left: str = "", is_log: bool = False) -> FileVersion:
    """Judges what is at ``path``.

    Args:
        left: the stamp of the version that a job has left on its disk without storing it.
        is_log: whether the run only adds to the file's end.
    """
    try:
        own = os.lstat(path)
    except (FileNotFoundError, NotADirectoryError):
        return FileVersion.MISSING
    if entry.kind == "directory":
        return FileVersion.SAME if os.path.isdir(path) else FileVersion.UNKNOWN
    # The user may have moved a file, and left a symlink.
    status = os.stat(path) if entry.kind == "file" and os.path.isfile(path) else own
    stamp = stamp_of(status.st_size, status.st_mtime_ns)
    if entry.kind == "link" and stat.S_ISLNK(status.st_mode) and os.readlink(path) == entry.target:
        return FileVersion.SAME
    if stamp and stamp == left:
        return FileVersion.LATER
    if stat.S_ISLNK(status.st_mode):
        return FileVersion.REPLACEABLE if f"-> {os.readlink(path)}" in entry.earlier else FileVersion.UNKNOWN
    if entry.kind != "file" or not stat.S_ISREG(status.st_mode):
        return FileVersion.UNKNOWN
    if stamp and stamp == stamp_of(entry.size, entry.mtime) and not entry.is_open:
        return FileVersion.SAME
    return _version_of_content(path, status.st_size, entry, is_log=is_log)


def _version_of_content(path: str, size: int, entry: OutputEntry, *, is_log: bool) -> FileVersion:
    with contextlib.suppress(OSError), open(path, "rb") as file:
        if size > entry.size and is_log and _has_ends_of(file, entry):
            return FileVersion.LATER
        if size == entry.size or any(each.startswith(f"{size} ") for each in entry.earlier):
            chunks = tuple(map(digest_of, _pieces_of(file)))
            if size == entry.size and chunks == entry.chunks:
                return FileVersion.SAME
            if OutputEntry("file", 0, 0, size, chunks).version in entry.earlier:
                return FileVersion.REPLACEABLE
    return FileVersion.UNKNOWN


def _has_ends_of(file: BinaryIO, entry: OutputEntry) -> bool:
    """Whether a file has the first and the last chunk of a stored log."""
    numbers = {0, len(entry.chunks) - 1} if entry.chunks else set()
    return all(has_chunk(file, entry, number) for number in numbers)


def has_chunk(file: BinaryIO, entry: OutputEntry, number: int) -> bool:
    """Whether a file has one of an entry's chunks in its place."""
    start = number * CHUNK_BYTES
    return digest_of(os.pread(file.fileno(), min(CHUNK_BYTES, entry.size - start), start)) == entry.chunks[number]


def has_content(path: str, entry: OutputEntry) -> bool:
    """Whether a regular file has the listed content."""
    with contextlib.suppress(OSError), open(path, "rb") as file:
        is_as_large = os.fstat(file.fileno()).st_size == entry.size
        return is_as_large and tuple(map(digest_of, _pieces_of(file))) == entry.chunks
    return False


def is_beginning_of(path: str, longer: str) -> bool:
    """Whether the file ``longer`` begins with all bytes of the regular file ``path``."""
    if os.path.islink(path) or os.path.islink(longer) or not os.path.isfile(path):
        return False
    with open(path, "rb") as file, open(longer, "rb") as other:
        return all(other.read(len(piece)) == piece for piece in _pieces_of(file))


def _pieces_of(file: BinaryIO) -> Iterator[bytes]:
    while piece := file.read(CHUNK_BYTES):
        yield piece
