"""Stores what a run has learned about its resumes: the rungs that have failed, its obstacles, replays and noise.

Entries are only ever added, so any rank may write one at any time, and the ranks agree by uniting what they find. Each
entry is a line in the host's memory, and the JSON file ``seamark-traces/ladder-CHECKSUM`` beside the checkpoints. It is
a stored format.
"""

from __future__ import annotations

import contextlib
import itertools
import os
import zlib
from collections.abc import Iterable

import msgspec

from seamark._base.ladder import Obstacle, Rung
from seamark._base.urls import is_url
from seamark._objects.locations import any_store
from seamark._storage.traces import FOLDER, PATIENCE
from seamark._torch.group import gather, own_rank
from seamark._worker.host.host_memory import HostMemory

AREA = "ladder"
PREFIX = "ladder-"


class LadderEntry(msgspec.Struct, frozen=True, tag=True):
    """The field of all entries. ``run`` is the id that the run's states and traces have too."""

    run: str


class Failed(LadderEntry, frozen=True):
    """Records that a resume from this rung has differed."""

    rung: Rung


class FoundObstacle(LadderEntry, frozen=True):
    """Records an obstacle."""

    obstacle: Obstacle


class Told(LadderEntry, frozen=True):
    """Records that the terminal has said what an obstacle of this severity would cost."""

    severity: tuple[Rung, bool]


class Replayed(LadderEntry, frozen=True):
    """Records that the ``attempt`` has begun to repeat ``seconds`` of training."""

    attempt: str
    seconds: float


class RaisedException(LadderEntry, frozen=True):
    """Records that a resume has ended in a repeated ``step``. The ``event`` is the exception's type and line."""

    step: int
    event: str


class Avoided(LadderEntry, frozen=True):
    """Records that resumes from this rung end in a repeated step."""

    rung: Rung


class Doubted(LadderEntry, frozen=True):
    """Records the ``bits`` of a resume, as in ``Doubt``. Without noise, those of one ``occasion`` agree."""

    occasion: str
    bits: tuple[tuple[str, int], ...]

    def contradicts(self, other: Doubted) -> bool:
        """Returns whether the two resumes should have computed the same value, and have not."""
        known = dict(other.bits)
        return self.occasion == other.occasion and any(known.get(name, own) != own for name, own in self.bits)


_DECODER = msgspec.json.Decoder(Failed | FoundObstacle | Told | Replayed | RaisedException | Avoided | Doubted)


class LadderHistory:
    """The entries of one run, as one rank knows them.

    Args:
        run: as in `LadderEntry`. Entries of other runs are ignored.
        memory: the run's host memory, if it has any.
        directory: the absolute path or URL of the checkpoints; empty if there are none.
    """

    def __init__(self, run: str, memory: HostMemory | None, directory: str) -> None:
        self.run = run
        self._area = memory.area(AREA) if memory else None
        self._directory = directory
        self.entries: set[LadderEntry] = set()

    def read_memory(self) -> None:
        """Adds the entries that the ranks of this host have written."""
        if self._area:
            self._take(self._area.read_appended(0).splitlines())

    def read_directory(self) -> bool:
        """Adds the entries beside the checkpoints, and returns False if their storage fails.

        If they are lost, the verdict has to find the same again.
        """
        if not self._directory:
            return True
        try:
            store = any_store(self._directory, PATIENCE)
            names = [name for name in store.listing(FOLDER).objects if name.startswith(PREFIX)]
            self._take(store.get(f"{FOLDER}/{name}") for name in names)
        except OSError:
            return False
        return True

    def _take(self, texts: Iterable[bytes]) -> None:
        for text in texts:
            with contextlib.suppress(msgspec.DecodeError):
                entry = _DECODER.decode(text)
                if entry.run == self.run:
                    self.entries = self.entries | {entry}

    def add(self, entry: LadderEntry, *, is_together: bool = False) -> bool:
        """Stores an entry unless it is known, and returns whether a later attempt can find it.

        With ``is_together``, all ranks add the same entry, and get the same answer.
        """
        if not is_together:
            self.read_memory()
        is_stored = entry in self.entries
        if not is_stored:
            self.entries = self.entries | {entry}
            text = msgspec.json.encode(entry)
            is_stored = self._write_memory(text)
            # A bucket limits the rate of writes to one name.
            if own_rank() == 0 or not is_together:
                is_stored |= self._write_directory(text)
        return any(gather(is_stored)) if is_together else is_stored

    def _write_memory(self, text: bytes) -> bool:
        with contextlib.suppress(OSError):
            if self._area:
                with self._area.locked():
                    self._area.append(text + b"\n")
                return True
        return False

    def _write_directory(self, text: bytes) -> bool:
        # The user may have deleted the directory.
        if is_url(self._directory) or os.path.isdir(self._directory):
            with contextlib.suppress(OSError):
                any_store(self._directory, PATIENCE).put(f"{FOLDER}/{PREFIX}{zlib.crc32(text):08x}", text)
                return True
        return False

    @property
    def failed(self) -> set[Rung]:
        """The rungs from which a resume has differed."""
        return {entry.rung for entry in self.entries if isinstance(entry, Failed)}

    @property
    def avoided(self) -> set[Rung]:
        """The rungs from which resumes end in a repeated step."""
        return {entry.rung for entry in self.entries if isinstance(entry, Avoided)}

    @property
    def doubts(self) -> list[Doubted]:
        """The resumes whose bits are known."""
        return [entry for entry in self.entries if isinstance(entry, Doubted)]

    @property
    def is_noisy(self) -> bool:
        """Whether two resumes from one state have computed different values."""
        return any(one.contradicts(other) for one, other in itertools.combinations(self.doubts, 2))

    @property
    def obstacles(self) -> list[Obstacle]:
        """The run's obstacles, in an order that is the same on all ranks."""
        return sorted(entry.obstacle for entry in self.entries if isinstance(entry, FoundObstacle))

    def has_told(self, obstacle: Obstacle) -> bool:
        """Returns whether the terminal has named a cost that is at least that of ``obstacle``."""
        return any(isinstance(entry, Told) and entry.severity >= obstacle.severity for entry in self.entries)

    @property
    def replayed_seconds(self) -> float:
        """The training time that all replays together have repeated."""
        return sum(sorted(entry.seconds for entry in self.entries if isinstance(entry, Replayed)))
