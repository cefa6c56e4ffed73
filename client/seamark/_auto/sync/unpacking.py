"""Writes listed outputs below one directory.

A list is not trusted. Each directory is opened relative to its parent, without following a symlink, and a file gets its
name only when it is complete. This module replaces nothing.
"""

from __future__ import annotations

import contextlib
import errno
import fcntl
import functools
import os
import secrets
from collections import deque
from collections.abc import Callable, Iterator, Mapping
from pathlib import Path
from typing import BinaryIO, Literal

from seamark._auto.record.names import is_below
from seamark._auto.sync.comparing import has_content
from seamark._auto.sync.lists import CHUNK_BYTES, DATA, DIGEST, IN_FLIGHT, OutputEntry, Shelf, digest_of, zeros_digest
from seamark._base.files import UNFINISHED, move
from seamark._objects.store import StoreError

Outcome = Literal["written", "equal", "in the way", "refused", "damaged"]
OBSTACLES = (errno.ELOOP, errno.ENOTDIR, errno.EEXIST, errno.EISDIR, errno.ENAMETOOLONG)
HALF_FILE = f"{UNFINISHED}restored-"
"""Begins the name of a file that is being downloaded. Its writer holds a lock on it."""
PAGE = bytes(4_096)

Chunks = Iterator[memoryview | None]


class _DamagedChunk(Exception):
    """A chunk is missing, or has other content than its name says."""


def is_valid(path: str, entry: OutputEntry) -> bool:
    """Whether a relative path stays in its directory, and its entry is consistent."""
    has_parts = "\0" not in path + entry.target and {"", ".", ".."}.isdisjoint(path.split("/"))
    has_chunks = entry.size >= 0 and len(entry.chunks) == -(-entry.size // CHUNK_BYTES)
    return has_parts and has_chunks and abs(entry.mtime) < 1 << 63 and all(map(DIGEST.fullmatch, entry.chunks))


def downloads(shelf: Shelf, entries: list[OutputEntry], on_progress: Callable[[int], object] = bool) -> Chunks:
    """Yields the chunks of all entries in order, with a few downloads ahead; None for a damaged one."""
    waiting = deque[tuple[str, Callable[[], bytearray | memoryview]]]()

    def finish(digest: str, wait: Callable[[], bytearray | memoryview]) -> memoryview | None:
        with contextlib.suppress(FileNotFoundError):
            if digest_of(data := wait()) == digest:
                on_progress(len(data))
                return memoryview(data)
        return None

    for entry in entries:
        for number, digest in enumerate(entry.chunks):
            if len(waiting) >= IN_FLIGHT:
                yield finish(*waiting.popleft())
            if digest == zeros_digest():
                waiting.append((digest, functools.partial(bytearray, CHUNK_BYTES)))
            else:
                buffer = memoryview(bytearray(min(CHUNK_BYTES, entry.size - number * CHUNK_BYTES)))
                waiting.append((digest, shelf.store.begin_get(f"{DATA}/{digest}", buffer)))
    while waiting:
        yield finish(*waiting.popleft())


class Unpacker:
    """Downloads outputs from ``shelf`` to the real path ``base``.

    Args:
        on_progress: called with the size of each downloaded chunk.
        on_taken_name: gets an entry's path, the file that has its name, and the downloaded file, and moves the latter
            to a name that stays. Without it, such an entry is not downloaded.
    """

    def __init__(
        self,
        shelf: Shelf,
        base: str,
        on_progress: Callable[[int], object] = bool,
        on_taken_name: Callable[[str, str, str], Outcome] | None = None,
    ) -> None:
        self._shelf = shelf
        self._base = base
        self._on_progress = on_progress
        self._on_taken_name = on_taken_name
        self._made: set[str] = set()
        self._cleaned: set[str] = set()
        self._inodes: dict[tuple[str, tuple[str, ...]], str] = {}
        """A written file for each group of hard links."""

    def unpack(self, entries: Mapping[str, OutputEntry]) -> dict[str, Outcome]:
        """Writes the entries, whose paths are relative to the base. Raises an OSError if a disk or the store fails."""
        os.makedirs(self._base, exist_ok=True)
        outcomes: dict[str, Outcome] = {}
        wanted = []
        for path, entry in sorted(entries.items(), key=lambda item: item[1].kind == "link"):
            with self._noting_obstacles(path, outcomes):
                if outcome := self._prepare(path, entry):
                    outcomes[path] = outcome
                else:
                    wanted.append(path)
        self._write_files({path: entries[path] for path in wanted}, outcomes)
        self._finish_links_and_directories(entries, outcomes)
        return outcomes

    def _prepare(self, path: str, entry: OutputEntry) -> Outcome | None:
        """Makes a directory or a symlink. Returns None for a file that has to be written."""
        if not is_valid(path, entry):
            return "refused"
        parent, name = os.path.split(path)
        with self._opened(path if entry.kind == "directory" else parent) as inside:
            place = f"{inside}/{name}"
            if entry.kind == "directory":
                return "written" if path in self._made else "equal"
            if _is_equal(place, entry):
                self._note_inode(path, entry)
                return "equal"
            is_folder = os.path.isdir(place) and not os.path.islink(place)
            if is_folder or (os.path.lexists(place) and not self._on_taken_name):
                return "in the way"
            if entry.kind == "file":
                return None
            if not is_below(os.path.realpath(os.path.join(self._base, parent, entry.target)), self._base):
                return "refused"
            with self._unfinished(path) as unfinished:
                unfinished.symlink_to(entry.target)
                return self._give_name(path, entry, unfinished)

    def _write_files(self, entries: Mapping[str, OutputEntry], outcomes: dict[str, Outcome]) -> None:
        """Downloads each content once for all of its hard links."""
        groups = set(self._inodes)
        downloaded = {}
        for path, entry in entries.items():
            if not entry.inode or (entry.inode, entry.chunks) not in groups:
                downloaded[path] = entry
            groups.add((entry.inode, entry.chunks))
        chunks = downloads(self._shelf, list(downloaded.values()), self._on_progress)
        for path, entry in downloaded.items():
            own = (next(chunks) for _ in entry.chunks)
            with self._noting_obstacles(path, outcomes):
                outcomes[path] = self._write(path, entry, own)
            deque(own, 0)
        for path in entries.keys() - downloaded.keys():
            with self._noting_obstacles(path, outcomes):
                outcomes[path] = self._link(path, entries[path])

    def _write(self, path: str, entry: OutputEntry, chunks: Chunks) -> Outcome:
        with self._unfinished(path) as unfinished, unfinished.open("xb") as file:
            # Some network file systems refuse these calls.
            with contextlib.suppress(OSError):
                fcntl.flock(file, fcntl.LOCK_EX)
            with contextlib.suppress(OSError):
                os.fchmod(file.fileno(), entry.mode & 0o777)
            for chunk in chunks:
                if chunk is None:
                    raise _DamagedChunk
                (_write_with_holes if entry.is_sparse else type(file).write)(file, chunk)
            file.truncate()
            os.utime(file.fileno(), ns=(entry.mtime, entry.mtime))
            os.fsync(file.fileno())
            return self._give_name(path, entry, unfinished)

    def _link(self, path: str, entry: OutputEntry) -> Outcome:
        if first := self._inodes.get((entry.inode, entry.chunks)):
            with self._unfinished(path) as unfinished:
                # This file system may have no hard links.
                with contextlib.suppress(OSError):
                    os.link(f"{self._base}/{first}", unfinished, follow_symlinks=False)
                if unfinished.exists():
                    return self._give_name(path, entry, unfinished)
        return self._write(path, entry, downloads(self._shelf, [entry], self._on_progress))

    def _give_name(self, path: str, entry: OutputEntry, unfinished: Path) -> Outcome:
        place = unfinished.with_name(os.path.basename(path))
        outcome: Outcome = "written"
        try:
            if entry.kind == "link":
                place.symlink_to(entry.target)
            else:
                move(unfinished, place)
        except FileExistsError:
            # Another host may share the directory.
            if not _is_equal(str(place), entry):
                if not self._on_taken_name:
                    raise
                outcome = self._on_taken_name(path, str(place), str(unfinished))
        if outcome == "written":
            self._note_inode(path, entry)
        return outcome

    def _note_inode(self, path: str, entry: OutputEntry) -> None:
        if entry.inode:
            self._inodes.setdefault((entry.inode, entry.chunks), path)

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

    @contextlib.contextmanager
    def _unfinished(self, path: str) -> Iterator[Path]:
        """Yields a temporary name beside ``path``."""
        with self._opened(parent := os.path.dirname(path)) as inside:
            if parent not in self._cleaned:
                self._cleaned.add(parent)
                _remove_half_files(inside)
            unfinished = Path(inside, HALF_FILE + secrets.token_hex(8))
            try:
                yield unfinished
            finally:
                unfinished.unlink(missing_ok=True)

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


def _is_equal(place: str, entry: OutputEntry) -> bool:
    if os.path.islink(place):
        return entry.kind == "link" and os.readlink(place) == entry.target
    return entry.kind == "file" and os.path.isfile(place) and has_content(place, entry)


def _write_with_holes(file: BinaryIO, chunk: memoryview) -> None:
    data = bytes(chunk)
    for start in range(0, len(data), len(PAGE)):
        page = data[start : start + len(PAGE)]
        if page == PAGE:
            file.seek(len(PAGE), os.SEEK_CUR)
        else:
            file.write(page)


def _remove_half_files(directory: str) -> None:
    """Deletes what a killed download has left. Another one that is running has locked its file before writing to it."""
    for path in Path(directory).glob(f"{HALF_FILE}*"):
        with contextlib.suppress(OSError), open(os.open(path, os.O_RDWR | os.O_NOFOLLOW), "rb") as file:
            status = os.fstat(file.fileno())
            if status.st_size and status.st_nlink == 1:
                fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
                path.unlink()
