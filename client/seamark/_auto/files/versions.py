"""Tracks earlier contents of the run's files, to detect other writers and to serve code that rereads them on resume."""

from __future__ import annotations

import contextlib
import functools
import io
import os
import shutil
import struct
import tempfile
import zlib
from collections.abc import Iterable, Iterator
from typing import IO

from seamark._auto.phases import REPLAY, ScriptPosition
from seamark._auto.record.events import RunRecord
from seamark._auto.record.names import checksum
from seamark._base import files
from seamark._checkpoint_files.saving import writing
from seamark._objects import chunks
from seamark._objects.locations import any_store

SEALS, SLOTS, SEAL, SAMPLE = "seals", 4_096, struct.Struct("<IqI"), 16 << 10
FIRST_READ = "read-"
MANIFEST = "manifest.json"


class Seals:
    """Lets a later job detect which of the run's files another writer has changed.

    A *seal* holds a checksum of the path, which also selects its slot, the file size, and a checksum of the first and
    last bytes. A file is sealed at a snapshot, and unsealed before the run rewrites it. Appending does not break a
    seal. The file ``seals`` is a stored format.
    """

    def __init__(self, record: RunRecord) -> None:
        self._record, self._open = record, set[str]()

    def before_write(self, path: str) -> None:
        """Clears a file's seal before the run rewrites the file."""
        if path not in self._open and len(self._open) < SLOTS:
            self._open.add(path)
            self._write(path, 0, 0)

    def renew(self) -> None:
        """Seals the files that were written since the last call."""
        while self._open:
            with contextlib.suppress(OSError):
                if os.path.isfile(path := self._open.pop()):
                    self._write(path, size := os.path.getsize(path), sample_of(path, size))

    def broken(self, paths: Iterable[str], since: float) -> Iterator[str]:
        """Yields the sealed files whose contents changed after ``since``. Copying to another disk is not a change."""
        for path in paths:
            with contextlib.suppress(OSError, struct.error):
                if os.path.getmtime(path) > since:
                    with open(f"{self._record.places[0]}/{SEALS}", "rb") as file:
                        key, size, sample = SEAL.unpack(os.pread(file.fileno(), SEAL.size, self._slot(path)[1]))
                    if size and key == self._slot(path)[0] and sample != sample_of(path, size):
                        yield path

    def _slot(self, path: str) -> tuple[int, int]:
        return (key := checksum(self._record.portable(path))), key % SLOTS * SEAL.size

    def _write(self, path: str, size: int, sample: int) -> None:
        key, position = self._slot(path)
        for place in self._record.local_places:
            with contextlib.suppress(OSError), open(os.open(f"{place}/{SEALS}", os.O_RDWR | os.O_CREAT, 0o666)) as file:
                os.pwrite(file.fileno(), SEAL.pack(key, size, sample), position)


def sample_of(path: str, size: int) -> int:
    """Returns a checksum of the first and last bytes of a file of ``size`` bytes."""
    with open(path, "rb") as file:
        count = min(size, SAMPLE)
        return zlib.crc32(file.read(count) + os.pread(file.fileno(), count, size - count))


class FirstReads:
    """Preserves an output that was read after a training loop, as ``read-PHASE-CHECKSUM``, before it is replaced.

    Cross-validation folds often share one ``checkpoint.pt``. After a restart, each fold must be evaluated with its own
    version again. Object storage gets only checkpoints, as chunks, because other files may hold secrets.
    """

    def __init__(self, record: RunRecord) -> None:
        self._record = record
        self._stages: dict[str, set[int]] = {}
        self._replaced: set[tuple[str, int]] = set()
        self._download: IO[bytes] | None = None

    def before_read(self, path: str, position: ScriptPosition, *, is_checkpoint: bool) -> str:
        """Returns the preserved copy that this stage originally read, or an empty string to read ``path`` itself."""
        stage = position.stage
        places = self._record.places if is_checkpoint else self._record.local_places
        if not places or (path, stage) in self._replaced:
            return ""
        self._stages.setdefault(path, set()).add(stage)
        name = self._name(path, stage)
        if not self._record.local_places:
            return self._fetch(name) if position.phase in REPLAY else ""
        return kept if os.path.exists(kept := f"{places[0]}/{name}") else ""

    def before_change(self, path: str, *, is_in_place: bool) -> None:
        """Preserves ``path`` for the stages that read it, before the script overwrites, renames or removes it."""
        for stage in self._stages.pop(path, ()):
            self._replaced.add((path, stage))
            name = self._name(path, stage)
            with contextlib.suppress(OSError):
                if not self._record.local_places:
                    self._upload(path, name)
                elif not os.path.exists(kept := f"{self._record.places[0]}/{name}"):
                    unfinished = f"{kept}.{os.urandom(4).hex()}"
                    if is_in_place or not files.try_link(path, unfinished):
                        shutil.copyfile(path, unfinished)
                    os.rename(unfinished, kept)

    def _name(self, path: str, stage: int) -> str:
        return f"{FIRST_READ}{stage}-{checksum(self._record.portable(path)):08x}"

    def _upload(self, path: str, name: str) -> None:
        store = any_store(self._record.places[0])
        if MANIFEST not in store.listing(name).objects:
            with writing(), io.FileIO(path) as file:
                pieces = iter(functools.partial(file.read, chunks.CHUNK_BYTES), b"")
                store.put(f"{name}/{MANIFEST}", chunks.upload(store, name, b"", pieces))

    def _fetch(self, name: str) -> str:
        """Downloads a copy into a file without a name, which lasts until the next download."""
        store = any_store(self._record.places[0])
        if MANIFEST not in store.listing(name).objects:
            return ""
        stored = chunks.ChunkedFile(store, f"{name}/{MANIFEST}", name)
        self._download = tempfile.TemporaryFile()  # noqa: SIM115
        for start in range(0, stored.size, step := chunks.IN_FLIGHT * chunks.CHUNK_BYTES):
            stored.fetch(start, step)
            self._download.write(stored.data[start : start + step])
            stored.release(start + step)
        self._download.flush()
        return f"/proc/self/fd/{self._download.fileno()}"


def remove_first_reads(run: str) -> None:
    """Deletes the copies of `FirstReads` from the directory of a run that has finished."""
    store = any_store(run)
    found = store.listing()
    store.delete([name for name in found.objects if name.startswith(FIRST_READ)])
    for name in found.folders:
        if name.startswith(FIRST_READ):
            store.delete_folder(name)
