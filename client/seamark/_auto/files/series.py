"""Knows the paths that steps create after the run's record has reached its limit.

The record then gets one sample of each *series*: of paths that differ only in their numbers. A resume finds the
members that it needs on the disk, so its cost does not grow with the run's past.
"""

from __future__ import annotations

import contextlib
import os
from collections import defaultdict, deque
from collections.abc import Iterable, Iterator

from seamark._auto.files.journal import Journal
from seamark._auto.record.events import Event, Kind, Note, RunRecord, Wrote, only
from seamark._auto.record.names import pattern_of

SERIES = "series beyond the limit"
"""The name of the `Note` with a sample of a series: its path, its kind and its stage."""
MOST_SERIES = 200
LATEST = 256
"""How many of the newest members a snapshot names. Steps after the snapshot may still write to these."""
CLOCK_TICK = 0.02
"""How many seconds the time of a file may lag behind the clock."""


class Series:
    """The series of a run. It adds members to the ``journal``, as if the earlier attempts had recorded them."""

    def __init__(self, record: RunRecord, earlier: list[Event], journal: Journal) -> None:
        self._record = record
        self._journal = journal
        self._samples: dict[int, Wrote] = {}
        self._ranks = defaultdict[int, set[int]](set)
        self._latest = deque[str](maxlen=LATEST)
        for note in only(Note, earlier):
            if note.name == SERIES:
                path, kind, stage = note.value
                self._samples[pattern_of(path)] = Wrote(path, kind, stage, is_new=True)
                self._ranks[pattern_of(path)].add(note.rank)
        self._noted = {pattern for pattern, ranks in self._ranks.items() if record.rank in ranks}

    def add(self, path: str, kind: Kind, stage: int) -> None:
        """Notes that a step has created ``path``, for which the record has no room."""
        portable = self._record.portable(path)
        self._latest.append(portable)
        pattern = pattern_of(portable)
        if pattern not in self._noted and len(self._noted) < MOST_SERIES:
            self._noted.add(pattern)
            self._record.add(Note(SERIES, [portable, kind, stage]))

    def latest(self) -> list[str]:
        """Returns ``Metadata.latest_files``."""
        return list(self._latest)

    def recall_folder(self, path: str) -> None:
        """Adds the existing folder ``path``, which this process has not made, if it belongs to a series."""
        sample = self._samples.get(self._pattern(path))
        if sample and sample.kind == "directory":
            self._recall(path, sample, 0.0)

    def recall_later(self, snapshot_at: float, latest: Iterable[str]) -> list[str]:
        """Adds and returns the members that this rank has created after a snapshot with this result of `latest`."""
        self._latest = deque(latest, maxlen=LATEST)
        earlier = set(map(self._record.absolute, self._latest))
        later = []
        for pattern in self._noted & self._samples.keys():
            sample = self._samples[pattern]
            # The snapshot does not name what other ranks have created just before it.
            since = snapshot_at - CLOCK_TICK if len(self._ranks[pattern]) == 1 else snapshot_at
            for folder in self._folders_like(os.path.dirname(self._record.absolute(sample.path))):
                for path in self._members(folder, pattern) if _is_newer(folder, since) else ():
                    if path not in earlier and path not in self._journal.first and _is_newer(path, since):
                        self._recall(path, sample, snapshot_at + 1)
                        later.append(path)
        return later

    def _recall(self, path: str, sample: Wrote, at: float) -> None:
        portable = self._record.portable(path)
        self._journal.add(path, Wrote(portable, sample.kind, sample.stage, is_new=True, at=at, rank=self._record.rank))

    def _folders_like(self, sample: str) -> set[str]:
        """Returns the run's folders whose paths differ from ``sample`` only in their numbers."""
        pattern = self._pattern(sample)
        made = (path for path, each in self._journal.first.items() if each.kind == "directory")
        found = {sample, *(path for path in made if self._pattern(path) == pattern)}
        if pattern in self._samples and self._pattern(parent := os.path.dirname(sample)) != pattern:
            for folder in self._folders_like(parent):
                found.update(self._members(folder, pattern))
        return found

    def _members(self, folder: str, pattern: int) -> Iterator[str]:
        with contextlib.suppress(OSError):
            for name in os.listdir(folder):
                if self._pattern(path := f"{folder}/{name}") == pattern:
                    yield path

    def _pattern(self, path: str) -> int:
        return pattern_of(self._record.portable(path))


def _is_newer(path: str, since: float) -> bool:
    with contextlib.suppress(OSError):
        return os.lstat(path).st_mtime > since
    return False
