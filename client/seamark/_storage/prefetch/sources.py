"""The snapshots from which tensors are prefetched, and the rule that says which tensor comes from which."""

from __future__ import annotations

import functools
import io
import itertools
import time
from collections.abc import Collection, Container, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Protocol

from seamark._objects import saves
from seamark._objects.archive import Archive
from seamark._objects.chunks import CHUNK_BYTES, IN_FLIGHT, ChunkedFile
from seamark._objects.locations import store_at
from seamark._objects.saves import Upload
from seamark._state.schema import Content
from seamark._storage.disk import snapshot_files
from seamark._storage.memory.description import Description, decode

THREADS = 8
"""The number of sources that are read at the same time."""
WINDOW_SECONDS = 2.0
"""How long a batch of chunks should take to download. The restore loses the batch that it interrupts."""


class SnapshotSource(Protocol):
    """One rank's snapshot, or a part of it. Its methods may raise an OSError or ``DamagedObject``.

    Attributes:
        rank, ranks: the rank whose snapshot it is, and the world size at that time.
    """

    rank: int
    ranks: int

    def describe(self) -> Description | None:
        """Returns the snapshot's description, or None if it is gone or damaged."""

    def read(self, offset: int, into: memoryview) -> None:
        """Reads a range of the snapshot's data. The offsets of successive calls ascend."""


Plan = dict[SnapshotSource, dict[Content, int]]
"""The tensors to read from each source, with their offsets."""


def plan_for(ranks: Container[int], sources: Sequence[SnapshotSource], present: Collection[Content]) -> Plan:
    """Returns where to read the tensors of ``ranks`` that are not ``present``. Earlier sources are preferred."""
    own = dict(_described([source for source in sources if source.rank in ranks]))
    entries = (entry for description in own.values() for entry in description.entries.values())
    missing = {content for entry in entries for content in entry.contents if content.size}.difference(present)
    others = _described([source for source in sources if source.rank not in ranks])
    described = itertools.chain(own.items(), others)
    plan: Plan = {}
    # A large job has many sources, and the first few usually have everything.
    while missing and (found := next(described, None)):
        source, description = found
        if offsets := {content: offset for content, offset in description.stored() if content in missing}:
            plan[source] = offsets
            missing -= offsets.keys()
    return plan


def _described(sources: Sequence[SnapshotSource]) -> Iterator[tuple[SnapshotSource, Description]]:
    for batch in itertools.batched(sources, THREADS):
        with ThreadPoolExecutor(THREADS) as threads:
            descriptions = list(threads.map(lambda source: source.describe(), batch))
        yield from ((source, found) for source, found in zip(batch, descriptions, strict=True) if found)


class FileSource:
    """A rank's file of a checkpoint in an ordinary directory."""

    def __init__(self, path: Path, ranks: int) -> None:
        self._path = path
        self.rank = int(path.stem.removeprefix("rank-"))
        self.ranks = ranks

    def describe(self) -> Description | None:
        return snapshot_files.description_in(self._path)

    def read(self, offset: int, into: memoryview) -> None:
        self._file.seek(offset)
        self._file.readinto(into)

    @functools.cached_property
    def _file(self) -> io.BufferedReader:
        return self._path.open("rb")


class ObjectSource:
    """A rank's file of a checkpoint in object storage."""

    def __init__(self, archive: Archive, upload: Upload) -> None:
        self._archive = archive
        self._upload = upload
        self.rank = int(upload.part.split("-")[1])
        self.ranks = upload.parts
        self._fetched_until = 0
        self._chunks_at_once = 1

    def describe(self) -> Description | None:
        return decode(self._file.header())

    def read(self, offset: int, into: memoryview) -> None:
        while into:
            if offset >= self._fetched_until:
                self._fetch_from(offset - offset % CHUNK_BYTES)
            size = min(len(into), self._fetched_until - offset)
            into[:size] = self._file.data[offset : offset + size]
            into = into[size:]
            offset += size

    def _fetch_from(self, start: int) -> None:
        self._file.release(start)
        size = self._chunks_at_once * CHUNK_BYTES
        began = time.monotonic()
        self._file.fetch(start, size)
        self._fetched_until = start + size
        fitting = int(self._chunks_at_once * WINDOW_SECONDS / (time.monotonic() - began))
        self._chunks_at_once = min(max(fitting, 1), IN_FLIGHT)

    @functools.cached_property
    def _file(self) -> ChunkedFile:
        return self._archive.open(self._upload)


def stored_sources(directory: str, step: int | None) -> Sequence[SnapshotSource]:
    """Returns the files of the newest checkpoint that has a file of each rank. With ``step``, only that one counts."""
    # An outage is for the ranks to report.
    store = store_at(directory, patience=0.0)
    checkpoints = _in_store(Archive(store)) if store else _in_folders(Path(directory))
    for saved, sources in checkpoints:
        if step in (None, saved) and sources and len({source.rank for source in sources}) == sources[0].ranks:
            return sources
    return []


def _in_store(archive: Archive) -> Iterator[tuple[int, Sequence[SnapshotSource]]]:
    for save in saves.grouped(archive.published()):
        yield save[0].step, [ObjectSource(archive, upload) for upload in save if upload.is_of_rank]


def _in_folders(directory: Path) -> Iterator[tuple[int, Sequence[SnapshotSource]]]:
    folders = snapshot_files.folders_in(directory)
    for folder in sorted(folders, key=folders.__getitem__, reverse=True):
        paths = snapshot_files.files_in(folder)
        if found := next(filter(None, map(snapshot_files.description_in, paths)), None):
            yield folders[folder], [FileSource(path, found.version.ranks) for path in paths]
