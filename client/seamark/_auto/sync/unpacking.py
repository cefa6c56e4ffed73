"""Writes listed outputs below one directory.

A list is not trusted. Each directory is opened relative to its parent, without following a symlink, and a file gets its
name only when it is complete and the name is free.
"""

from __future__ import annotations

import contextlib
import errno
import os
import secrets
import stat
from collections import deque
from collections.abc import Callable, Iterator, Mapping
from pathlib import Path
from typing import Literal

from seamark._auto.sync.lists import CHUNK_BYTES, DATA, DIGEST, IN_FLIGHT, OutputEntry, Shelf, digest_of
from seamark._auto.sync.selection import is_below
from seamark._base.files import UNFINISHED, move
from seamark._objects.store import StoreError

Outcome = Literal["written", "equal", "kept", "in the way", "refused", "damaged"]
Claim = Literal["newer", "older", "foreign"]
"""What a file that differs from the listed one is: a later or an earlier version of the run's, or not the run's."""
OBSTACLES = (errno.ELOOP, errno.ENOTDIR, errno.EEXIST, errno.EISDIR, errno.ENAMETOOLONG)


class _DamagedChunk(Exception):
    """A chunk is missing, or has other content than its name says."""


def is_valid(path: str, entry: OutputEntry) -> bool:
    """Whether a relative path stays in its directory, and its entry is consistent."""
    has_parts = "\0" not in path + entry.target and {"", ".", ".."}.isdisjoint(path.split("/"))
    has_chunks = entry.size >= 0 and len(entry.chunks) == -(-entry.size // CHUNK_BYTES)
    return has_parts and has_chunks and abs(entry.mtime) < 1 << 63 and all(map(DIGEST.fullmatch, entry.chunks))


def has_content(path: str, entry: OutputEntry, *, may_be_longer: bool = False) -> bool:
    """Whether a regular file has the listed content, or begins with it."""
    with contextlib.suppress(OSError), open(path, "rb") as file:
        size = os.fstat(file.fileno()).st_size
        if size == entry.size or (may_be_longer and size > entry.size > 0):
            return all(digest_of(file.read(length)) == chunk for chunk, length in _pieces(entry))
    return False


def _pieces(entry: OutputEntry) -> Iterator[tuple[str, int]]:
    return ((chunk, min(CHUNK_BYTES, entry.size - number * CHUNK_BYTES)) for number, chunk in enumerate(entry.chunks))


class Unpacker:
    """Downloads outputs from ``shelf`` to the real path ``base``.

    Args:
        claim: judges a file that is in the place of a listed one, given its status.
        on_progress: called with the size of each downloaded chunk.
    """

    def __init__(
        self,
        shelf: Shelf,
        base: str,
        claim: Callable[[os.stat_result], Claim] = lambda status: "foreign",
        on_progress: Callable[[int], object] = bool,
    ) -> None:
        self._store, self._base, self._claim, self._on_progress = shelf.store, base, claim, on_progress
        self._made: set[str] = set()

    def unpack(self, entries: Mapping[str, OutputEntry]) -> dict[str, Outcome]:
        """Writes the entries, whose paths are relative to the base. Raises an OSError if a disk or the store fails."""
        os.makedirs(self._base, exist_ok=True)
        outcomes, wanted = dict[str, Outcome](), dict[str, bool]()
        for path, entry in sorted(entries.items(), key=lambda item: item[1].kind == "link"):
            with self._noting_obstacles(path, outcomes):
                if (outcome := self._prepare(path, entry)) in ("new", "older"):
                    wanted[path] = outcome == "older"
                else:
                    outcomes[path] = outcome
        chunks = self._downloads([entries[path] for path in wanted])
        for path, replaces in wanted.items():
            own = (next(chunks) for _ in entries[path].chunks)
            with self._noting_obstacles(path, outcomes):
                self._write(path, entries[path], own, replaces=replaces)
                outcomes[path] = "written"
            deque(own, 0)
        self._finish_links_and_directories(entries, outcomes)
        return outcomes

    def _prepare(self, path: str, entry: OutputEntry) -> Outcome | Literal["new", "older"]:
        """Makes a directory or a symlink, or finds out whether a file has to be downloaded."""
        if not is_valid(path, entry):
            return "refused"
        parent, name = os.path.split(path)
        with self._opened(path if entry.kind == "directory" else parent) as inside:
            if entry.kind == "directory":
                return "written" if path in self._made else "equal"
            if os.path.lexists(place := f"{inside}/{name}"):
                status = os.lstat(place)
                if entry.kind == "link" and stat.S_ISLNK(status.st_mode) and os.readlink(place) == entry.target:
                    return "equal"
                if entry.kind == "file" and stat.S_ISREG(status.st_mode) and has_content(place, entry):
                    return "equal"
                claim = "foreign" if stat.S_ISDIR(status.st_mode) else self._claim(status)
                if claim != "older":
                    return "kept" if claim == "newer" else "in the way"
                if entry.kind == "file":
                    return "older"
                os.unlink(place)
            if entry.kind == "file":
                return "new"
            if not is_below(os.path.realpath(os.path.join(self._base, parent, entry.target)), self._base):
                return "refused"
            os.symlink(entry.target, place)
            return "written"

    def _write(self, path: str, entry: OutputEntry, chunks: Iterator[memoryview | None], *, replaces: bool) -> None:
        parent, name = os.path.split(path)
        with self._opened(parent) as inside:
            unfinished = Path(inside, UNFINISHED + secrets.token_hex(8))
            try:
                with unfinished.open("xb") as file:
                    # Some network file systems refuse chmod(2).
                    with contextlib.suppress(OSError):
                        os.fchmod(file.fileno(), entry.mode & 0o777)
                    for chunk in chunks:
                        if chunk is None:
                            raise _DamagedChunk
                        file.write(chunk)
                    file.flush()
                    os.utime(file.fileno(), ns=(entry.mtime, entry.mtime))
                    os.fsync(file.fileno())
                try:
                    (os.replace if replaces else move)(unfinished, Path(inside, name))
                except FileExistsError:
                    # Another host may share the directory.
                    if os.path.islink(f"{inside}/{name}") or not has_content(f"{inside}/{name}", entry):
                        raise
            finally:
                unfinished.unlink(missing_ok=True)

    def _finish_links_and_directories(self, entries: Mapping[str, OutputEntry], outcomes: dict[str, Outcome]) -> None:
        written = sorted((path for path, outcome in outcomes.items() if outcome == "written"), reverse=True)
        # Where a symlink leads depends on the others, so it is certain only now.
        links = [path for path in written if entries[path].kind == "link"]
        for path in [path for path in links if not is_below(os.path.realpath(f"{self._base}/{path}"), self._base)]:
            os.unlink(f"{self._base}/{path}")
            outcomes[path] = "refused"
        # Trainers sort their checkpoints by the times of these directories.
        for path in sorted(self._made & entries.keys(), reverse=True):
            with contextlib.suppress(OSError), self._opened(path) as inside:
                os.utime(inside, ns=(entries[path].mtime, entries[path].mtime))
                os.chmod(inside, entries[path].mode & 0o777 | 0o700)

    def _downloads(self, entries: list[OutputEntry]) -> Iterator[memoryview | None]:
        """Yields the chunks of all entries in order, with a few downloads ahead; None for a damaged one."""
        waiting = deque[tuple[str, Callable[[], bytearray | memoryview]]]()

        def finish(digest: str, wait: Callable[[], bytearray | memoryview]) -> memoryview | None:
            with contextlib.suppress(FileNotFoundError):
                if digest_of(data := wait()) == digest:
                    self._on_progress(len(data))
                    return memoryview(data)
            return None

        for digest, length in (piece for entry in entries for piece in _pieces(entry)):
            if len(waiting) >= IN_FLIGHT:
                yield finish(*waiting.popleft())
            waiting.append((digest, self._store.begin_get(f"{DATA}/{digest}", memoryview(bytearray(length)))))
        while waiting:
            yield finish(*waiting.popleft())

    @contextlib.contextmanager
    def _opened(self, directory: str) -> Iterator[str]:
        """Makes and opens a directory below the base, and yields a path that keeps leading to it."""
        descriptor, path = os.open(self._base, os.O_PATH | os.O_DIRECTORY), ""
        try:
            for name in filter(None, directory.split("/")):
                path = os.path.join(path, name)
                with contextlib.suppress(FileExistsError):
                    os.mkdir(name, dir_fd=descriptor)
                    self._made.add(path)
                inner = os.open(name, os.O_PATH | os.O_DIRECTORY | os.O_NOFOLLOW, dir_fd=descriptor)
                os.close(descriptor)
                descriptor = inner
            yield f"/proc/self/fd/{descriptor}"
        finally:
            os.close(descriptor)

    @contextlib.contextmanager
    def _noting_obstacles(self, path: str, outcomes: dict[str, Outcome]) -> Iterator[None]:
        try:
            yield
        except _DamagedChunk:
            outcomes[path] = "damaged"
        except StoreError:
            raise
        except OSError as error:
            if error.errno not in OBSTACLES:
                raise StoreError(f"can't write {self._base}/{path}: {error.strerror or error}") from None
            outcomes[path] = "in the way"
