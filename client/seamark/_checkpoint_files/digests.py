"""Remembers the digests of files, so that each host reads a checkpoint of gigabytes only once, not once per process."""

from __future__ import annotations

import hashlib
import io
import json
import logging
import os
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any, BinaryIO

import xxhash

from seamark._base.environment import CHECKPOINT_DIGESTS
from seamark._checkpoint_files.files import PAUSE, lock
from seamark._checkpoint_files.marks import is_sha256

REMEMBERED = 64
FILE_BYTES = 1 << 16

_log = logging.getLogger("seamark.checkpoints")

# Digests of the files that this process has written or read, by `identity`. A restart in process reads none of them
# again.
_digests: dict[tuple[int, ...], str] = {}


class OutOfTimeError(Exception):
    pass


def digest_of(
    file: io.BufferedReader, *, like: str = "0" * 64, reread: bool = False, deadline: float | None = None
) -> str:
    """The digest of an open file, of the same kind as `like`; by default its SHA-256.

    The file is read only if no process of this host has done so yet, or with `reread`.

    Raises:
        OutOfTimeError: the file could not be read before the deadline.
    """
    found = identity(os.fstat(file.fileno()))
    digest = None if reread else _known(found)
    if digest is None or len(digest) != len(like):
        kind: Any = hashlib.sha256 if is_sha256(like) else xxhash.xxh3_128
        digest = hashlib.file_digest(_Timed(file, deadline) if deadline else file, kind).hexdigest()
        remember(found, digest)
    return digest


def identity(status: os.stat_result) -> tuple[int, ...]:
    """A value that changes when the file is written or replaced."""
    return status.st_dev, status.st_ino, status.st_size, status.st_mtime_ns, status.st_ctime_ns


def remember(found: tuple[int, ...], digest: str) -> None:
    """Remember a digest in this process and, with an agent, for the other processes of this host."""
    _keep(found, digest)
    _tell([*found, digest])


def said_before(sentence: str) -> bool:
    """Returns whether a process on this host has already shown ``sentence``, and records it if not.

    Always returns False without an agent.
    """
    shared = os.environ.get(CHECKPOINT_DIGESTS)
    if not shared:
        return False
    if json.dumps(sentence).encode() in _lines(Path(shared)):
        return True
    _tell(sentence)
    return False


@contextmanager
def turn(deadline: float | None) -> Iterator[None]:
    """Holds a host-wide lock, so that one process computes digests and the others reuse them.

    Raises:
        OutOfTimeError: the lock was not acquired before the deadline.
    """
    shared = os.environ.get(CHECKPOINT_DIGESTS)
    if not shared:
        yield
        return
    descriptor = os.open(shared, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
    try:
        while lock(descriptor) == "held":
            if deadline is not None and time.monotonic() > deadline:
                raise OutOfTimeError
            time.sleep(PAUSE)
        if os.fstat(descriptor).st_size > FILE_BYTES:
            # A digest that another process adds right now is lost, and its file is read once more.
            kept = list(_read(Path(shared)))[-REMEMBERED:]
            os.ftruncate(descriptor, 0)
            os.write(descriptor, "".join(json.dumps([*key, digest]) + "\n" for key, digest in kept).encode())
        yield
    finally:
        os.close(descriptor)


def _keep(found: tuple[int, ...], digest: str) -> None:
    _digests.pop(found, None)
    _digests[found] = digest
    while len(_digests) > REMEMBERED:
        _digests.pop(next(iter(_digests)))


def _known(found: tuple[int, ...]) -> str | None:
    """Returns the cached digest for a file `identity`, or None. With an agent, the cache is shared across the host."""
    shared = os.environ.get(CHECKPOINT_DIGESTS)
    if found not in _digests and shared:
        for known in _read(Path(shared)):
            _keep(*known)
    digest = _digests.get(found)
    if digest is not None:
        _keep(found, digest)  # used digests are kept longest
    return digest


def _tell(what: object) -> None:
    """Appends a line to the host's shared digest cache. If that fails, a checkpoint is merely hashed again."""
    shared = os.environ.get(CHECKPOINT_DIGESTS)
    if not shared:
        return
    try:
        with open(shared, "a", encoding="ascii") as file:
            file.write(json.dumps(what) + "\n")
    except OSError as error:
        _log.warning("%s can't be written (%s): checkpoints will be read more than once.", shared, error)


def _lines(path: Path) -> list[bytes]:
    try:
        return path.read_bytes()[-FILE_BYTES:].splitlines()
    except OSError:
        return []


def _read(path: Path) -> Iterator[tuple[tuple[int, ...], str]]:
    """The digests in the file, oldest first. Other lines are skipped."""
    for line in _lines(path):
        try:
            *found, digest = json.loads(line)
        except (ValueError, TypeError):
            continue
        if len(found) == 5 and all(type(number) is int for number in found) and isinstance(digest, str):
            yield tuple(found), digest


class _Timed(io.RawIOBase):
    """A file that can be read until a deadline, in seconds of `time.monotonic`."""

    def __init__(self, file: BinaryIO, deadline: float) -> None:
        self.name = file.name
        self._file = file
        self._deadline = deadline

    def readable(self) -> bool:
        return True

    def readinto(self, buffer: Any) -> int:
        if time.monotonic() > self._deadline:
            raise OutOfTimeError
        return int(self._file.readinto(buffer))  # type: ignore[attr-defined]
