"""The contents that the run's files have had: to notice another writer, and for code that reads them a second time."""

from __future__ import annotations

import contextlib
import os
import shutil
import struct
import zlib
from collections.abc import Iterable, Iterator

from seamark.integrations.runs.names import checksum
from seamark.integrations.runs.record import RunRecord

SEALS, SLOTS, SEAL, SAMPLE = "seals", 4_096, struct.Struct("<IqI"), 16 << 10


class Seals:
    """Tells a later job which files something else has rewritten. The file ``seals`` is a stored format.

    A *seal* has a checksum of the path, which also chooses its slot, the size, and a checksum of the first and last
    bytes. A file gets it at a snapshot, and loses it before the run writes it again. Appending does not break it.
    """

    def __init__(self, record: RunRecord) -> None:
        self._record, self._open = record, set[str]()

    def before_write(self, path: str) -> None:
        """Takes the seal off."""
        if path not in self._open and len(self._open) < SLOTS:
            self._open.add(path)
            self._write(path, 0, 0)

    def renew(self) -> None:
        """Seals the files that were written since the last call."""
        while self._open:
            with contextlib.suppress(OSError):
                if os.path.isfile(path := self._open.pop()):
                    self._write(path, size := os.path.getsize(path), _sample(path, size))

    def broken(self, paths: Iterable[str], since: float) -> Iterator[str]:
        """The files whose contents have changed after a time. A copy to another disk does not count."""
        for path in paths:
            with contextlib.suppress(OSError, struct.error):
                if os.path.getmtime(path) > since:
                    with open(f"{self._record.places[0]}/{SEALS}", "rb") as file:
                        key, size, sample = SEAL.unpack(os.pread(file.fileno(), SEAL.size, self._slot(path)[1]))
                    if size and key == self._slot(path)[0] and sample != _sample(path, size):
                        yield path

    def _slot(self, path: str) -> tuple[int, int]:
        return (key := checksum(self._record.portable(path))), key % SLOTS * SEAL.size

    def _write(self, path: str, size: int, sample: int) -> None:
        key, position = self._slot(path)
        for place in self._record.local_places:
            with contextlib.suppress(OSError), open(os.open(f"{place}/{SEALS}", os.O_RDWR | os.O_CREAT, 0o666)) as file:
                os.pwrite(file.fileno(), SEAL.pack(key, size, sample), position)


def _sample(path: str, size: int) -> int:
    with open(path, "rb") as file:
        count = min(size, SAMPLE)
        return zlib.crc32(file.read(count) + os.pread(file.fileno(), count, size - count))


class FirstReads:
    """Keeps an output that the code after a training has read, as ``read-PHASE-CHECKSUM``, when the script replaces it.

    Folds often share one ``checkpoint.pt``. After a restart, each fold has to be evaluated with its own again.
    """

    def __init__(self, record: RunRecord) -> None:
        self._record, self._phases, self._replaced = record, dict[str, set[int]](), set[tuple[str, int]]()

    def before_read(self, path: str, phase: int) -> str:
        """Returns the file that has what this phase has read the first time; empty if that is the path itself."""
        if not self._record.local_places or (path, phase) in self._replaced:
            return ""
        self._phases.setdefault(path, set()).add(phase)
        return kept if os.path.exists(kept := self._kept(path, phase)) else ""

    def before_change(self, path: str, *, is_in_place: bool) -> None:
        """Call it before the script overwrites, renames or removes a path."""
        for phase in self._phases.pop(path, ()):
            self._replaced.add((path, phase))
            if not os.path.exists(kept := self._kept(path, phase)):
                with contextlib.suppress(OSError):
                    is_linked = not is_in_place and os.stat(path).st_dev == os.stat(os.path.dirname(kept)).st_dev
                    (os.link if is_linked else shutil.copyfile)(path, unfinished := f"{kept}.{os.getpid()}")
                    os.rename(unfinished, kept)

    def _kept(self, path: str, phase: int) -> str:
        return f"{self._record.places[0]}/read-{phase}-{checksum(self._record.portable(path)):08x}"
