"""Knows the paths that steps create after the run's record has reached its limit.

The record then gets one sample of each *series*: of paths that differ only in their numbers. A resume finds the
members that it needs on the disk, so its cost does not grow with the run's past. In the same way it finds the last
paths of a job that was killed before their events had reached a bucket.
"""

from __future__ import annotations

import contextlib
import functools
import os
from collections import defaultdict, deque
from collections.abc import Iterable, Iterator

from seamark._auto.files.aside import EVENTS
from seamark._auto.files.journal import Journal
from seamark._auto.record.events import PARENT, Event, Kind, Note, RunRecord, Wrote, only
from seamark._auto.record.names import pattern_of

SERIES = "series beyond the limit"
"""The name of the `Note` with a sample of a series: its path, its kind and its stage."""
MOST_SERIES = 200
LAST_WRITES = 50
"""How many of an earlier job's last writes may have been followed by others that the record lacks."""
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
        self._cut_off = self._last_samples(only(Wrote, earlier))

    def _last_samples(self, writes: list[Wrote]) -> dict[int, Wrote]:
        """Returns a sample of each series to which an earlier job has added at its end, in a folder of the run."""
        record = self._record
        own = [each for each in writes if each.is_of_loop and each.rank == record.rank]
        samples = {}
        for each in own[-LAST_WRITES:]:
            path = record.absolute(each.path)
            folder = self._journal.first.get(os.path.dirname(path))
            is_created = each.is_new or path in self._journal.marks["events"]
            if each.job not in (record.job, PARENT) and is_created and folder and folder.is_new:
                samples[pattern_of(each.path)] = each
        return samples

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
        beyond_limit = {pattern: sample for pattern, sample in self._samples.items() if pattern in self._noted}
        for pattern, sample in (self._cut_off | beyond_limit).items():
            # The snapshot does not name what other ranks have created just before it.
            since = snapshot_at - CLOCK_TICK if len(self._ranks[pattern]) == 1 else snapshot_at
            for folder in self._folders_like(os.path.dirname(self._record.absolute(sample.path))):
                for path in self._members(folder, pattern) if _is_newer(folder, since) else ():
                    if path not in earlier and path not in self._journal.first and _is_newer(path, since):
                        self._recall(path, sample, snapshot_at + 1)
                        later.append(path)
        curves = self._journal.marks["events"]
        # TensorBoard puts the process into the name, and a number behind it.
        writers = {_writer_of(path) for path in curves}
        curves.update(path for path in later if EVENTS in path and _writer_of(path) in writers)
        return later

    def _recall(self, path: str, sample: Wrote, at: float) -> None:
        portable = self._record.portable(path)
        event = Wrote(portable, sample.kind, sample.stage, is_new=True, at=at, rank=self._record.rank)
        event.is_of_script = sample.is_of_script
        self._journal.add(path, event)

    def _folders_like(self, sample: str) -> set[str]:
        """Returns the run's folders whose paths differ from ``sample`` only in their numbers."""
        pattern = self._pattern(sample)
        found = {sample, *self._recorded_folders[pattern]}
        if pattern in self._samples and self._pattern(parent := os.path.dirname(sample)) != pattern:
            for folder in self._folders_like(parent):
                found.update(self._members(folder, pattern))
        return found

    @functools.cached_property
    def _recorded_folders(self) -> defaultdict[int, list[str]]:
        folders = defaultdict(list)
        for path, each in self._journal.first.items():
            if each.kind == "directory":
                folders[self._pattern(path)].append(path)
        return folders

    def _members(self, folder: str, pattern: int) -> Iterator[str]:
        with contextlib.suppress(OSError):
            for name in os.listdir(folder):
                if self._pattern(path := f"{folder}/{name}") == pattern:
                    yield path

    def _pattern(self, path: str) -> int:
        return pattern_of(self._record.portable(path))


def _writer_of(events: str) -> tuple[str, ...]:
    """Returns the folder, the host and the process in the path of a TensorBoard file."""
    folder, _, name = events.rpartition(EVENTS)
    return folder, *name.split(".")[1:-1]


def _is_newer(path: str, since: float) -> bool:
    with contextlib.suppress(OSError):
        return os.lstat(path).st_mtime > since
    return False
