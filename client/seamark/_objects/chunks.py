"""Stores a large file as objects of a few megabytes, plus a manifest of their checksums. This format is persisted.

Unlike the parts of a multipart upload, the chunks that a killed job leaves can be listed and deleted everywhere.
"""

from __future__ import annotations

import contextlib
import mmap
from collections import deque
from collections.abc import Callable, Iterable, Iterator
from typing import Any, Protocol

import msgspec
import xxhash

from seamark._objects.store import ObjectStore, StoreError

CHUNK_BYTES, IN_FLIGHT = 8 << 20, 6
FIRST_IN_FLIGHT = 2
"""The uploads that run until the first chunk is stored. More would time out on a slow link of unknown speed."""
HEADER = "header"
MADV_WIPEONFORK, MAP_NORESERVE = 18, 0x4000

Piece = bytes | memoryview


class DamagedObject(Exception):
    """A manifest is not valid, or an object that it names is missing or has other content."""


class ChunkManifest(msgspec.Struct):
    """The size of the data, and the XXH3 checksums of its chunks and of the header, which describes the data."""

    format: int
    size: int
    chunk_size: int
    chunks: list[str]
    header: str


class Head(msgspec.Struct, array_like=True):
    """The manifest and the header of a file, as one process passes them to others."""

    manifest: bytes
    header: bytes


class SharedBytes(Protocol):
    """Memory that several processes fill together. Each range has one writer at a time.

    Attributes:
        writable, readable: two views of it. A write to the second one stays in this process.
    """

    writable: memoryview
    readable: memoryview

    def claim(self, start: int, size: int, *, waits: bool) -> bool:
        """Returns whether this process has to fill a range. ``waits`` is whether to wait for another one's claim."""

    def release(self, start: int, *, is_filled: bool) -> None:
        """Ends the claim on the range at ``start``."""


def upload(store: ObjectStore, folder: str, header: bytes, pieces: Iterable[Piece]) -> bytes:
    """Writes the chunks and the header. Returns the manifest, which the caller publishes."""
    waiting, digests, size = deque([store.begin_put(f"{folder}/{HEADER}", [header])]), [], 0
    for number, chunk in enumerate(_chunks_of(pieces)):
        if store.is_cancelled():
            raise StoreError(f"the upload to {store.location} is not needed any more")
        if len(waiting) >= (IN_FLIGHT if number > FIRST_IN_FLIGHT else FIRST_IN_FLIGHT):
            waiting.popleft()()
        digests.append(_digest(chunk))
        waiting.append(store.begin_put(f"{folder}/{number:06d}", chunk))
        size += sum(map(len, chunk))
    while waiting:
        waiting.popleft()()
    return msgspec.json.encode(ChunkManifest(1, size, CHUNK_BYTES, digests, _digest([header])))


class ChunkedFile:
    """Lazily reads a file that is stored as chunks. Only fetched chunks use memory.

    Args:
        head: the result of `head` in another process, which saves two requests.

    Attributes:
        on_progress: called with the size of each downloaded chunk.
    """

    def __init__(self, store: ObjectStore, manifest: str, folder: str, head: bytes = b"") -> None:
        self._store, self._folder, self._fetched = store, folder, set[int]()
        self._head = msgspec.msgpack.decode(head, type=Head) if head else None
        self.on_progress: Callable[[int], object] = bool
        try:
            text = self._head.manifest if self._head else store.get(manifest)
            self._manifest = found = msgspec.json.decode(text, type=ChunkManifest)
        except (FileNotFoundError, msgspec.DecodeError) as error:
            raise DamagedObject(f"{store.location}/{manifest} is not a valid manifest ({error})") from None
        if found.format != 1:
            raise StoreError(f"{store.location}/{manifest} has format {found.format}: upgrade Seamark to read it")
        if min(found.size, found.chunk_size - 1) < 0 or len(found.chunks) != -(-found.size // found.chunk_size):
            raise DamagedObject(f"{store.location}/{manifest} is not a valid manifest (its sizes are inconsistent)")
        self.size = found.size
        self._memory = mmap.mmap(-1, self.size or 1, mmap.MAP_PRIVATE | MAP_NORESERVE)
        # DataLoader workers that start meanwhile would keep this memory for as long as they live.
        with contextlib.suppress(OSError):
            self._memory.madvise(MADV_WIPEONFORK)
            self._memory.madvise(mmap.MADV_HUGEPAGE)
        self.data = memoryview(self._memory)
        self._shared: SharedBytes | None = None

    def share(self, place: SharedBytes) -> None:
        """Downloads to ``place`` from now on, and only the chunks that no other process has put there."""
        self._shared, self.data, self._fetched = place, place.readable, set()

    def header(self) -> bytes:
        """Reads the header."""
        if self._head:
            return self._head.header
        return bytes(self._checked(HEADER, self._store.begin_get(f"{self._folder}/{HEADER}"), self._manifest.header))

    def head(self) -> bytes:
        """Reads the header, and returns it with the manifest as an encoded `Head`."""
        return msgspec.msgpack.encode(Head(msgspec.json.encode(self._manifest), self.header()))

    def fetch(self, offset: int, size: int) -> None:
        """Downloads and verifies the chunks that cover a byte range of ``data``."""
        self.fetch_all([(offset, size)], waits=False)
        self.fetch_all([(offset, size)], waits=True)

    def fetch_all(self, ranges: Iterable[tuple[int, int]], *, waits: bool) -> None:
        """Fetches several ranges. Without ``waits``, it leaves out the chunks that another process is downloading."""
        length, shared, waiting = self._manifest.chunk_size, self._shared, deque[tuple[int, Any]]()
        spans = (range(offset // length, -(-min(offset + size, self.size) // length)) for offset, size in ranges)

        def finish() -> None:
            number, wait = waiting[0]
            self.on_progress(len(self._checked(f"{number:06d}", wait, self._manifest.chunks[number])))
            self._fetched.add(waiting.popleft()[0])
            if shared:
                shared.release(number * length, is_filled=True)

        try:
            # In ascending order, so that no two processes wait for each other.
            for number in sorted(set().union(*spans) - self._fetched):
                if len(waiting) >= IN_FLIGHT:
                    finish()
                place = (shared.writable if shared else self.data)[number * length : (number + 1) * length]
                if not shared or shared.claim(number * length, len(place), waits=waits):
                    waiting.append((number, self._store.begin_get(f"{self._folder}/{number:06d}", place)))
            while waiting:
                finish()
        finally:
            while shared and waiting:
                shared.release(waiting.popleft()[0] * length, is_filled=False)

    def release(self, until: int) -> None:
        """Frees the chunks that end before this offset."""
        length = self._manifest.chunk_size
        for number in [number for number in self._fetched if (number + 1) * length <= until]:
            self._memory.madvise(mmap.MADV_DONTNEED, number * length, length)
            self._fetched.remove(number)

    def verify(self) -> None:
        """Downloads the whole file and verifies its checksums, keeping only a few chunks in memory."""
        self.header()
        for offset in range(0, self.size, step := IN_FLIGHT * self._manifest.chunk_size):
            self.fetch(offset, step)
            self.release(offset + step)

    def _checked(self, name: str, wait: Callable[[], Any], digest: str) -> Any:
        with contextlib.suppress(FileNotFoundError):
            if _digest([data := wait()]) == digest:
                return data
        raise DamagedObject(f"{self._store.location}/{self._folder}/{name} is missing, cut off or damaged")


def _chunks_of(pieces: Iterable[Piece]) -> Iterator[list[memoryview]]:
    chunk, room = list[memoryview](), CHUNK_BYTES
    for piece in pieces:
        rest = memoryview(piece)
        while rest:
            chunk.append(rest[:room])
            rest, room = rest[room:], room - len(chunk[-1])
            if not room:
                yield chunk
                chunk, room = [], CHUNK_BYTES
    if chunk:
        yield chunk


def _digest(pieces: Iterable[Piece]) -> str:
    digest = xxhash.xxh3_64()
    for piece in pieces:
        digest.update(piece)
    return digest.hexdigest()
