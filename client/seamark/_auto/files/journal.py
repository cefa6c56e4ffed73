"""Tracks what earlier attempts of a run wrote, and which of those files rerun setup code may see and change.

An *output* is a path that the run created, and changed after its setup code. A directory with only a few files from
setup, such as a copy of the configuration or the results of a first evaluation, is also an output, and so is the
checkpoint of step 0. Downloaded datasets and other jobs' files are not.

The journal records only writes, so it does not grow when setup code scans many files.
"""

from __future__ import annotations

import contextlib
import io
import itertools
import math
import os
import re
from collections import Counter, defaultdict
from collections.abc import Callable, Collection, Iterable, Iterator

from seamark._auto.record.events import UPDATED, Event, Marked, Note, TrainingStarted, Writing, Wrote, only
from seamark._auto.record.names import STAMP, pattern_of

NO_OUTPUT = re.compile(r"^/(dev|proc|sys)/|/(__pycache__|[_.]seamark|torchinductor)|-packages/|\.(lock|code/sources)$")
OF_COMPILED_CODE = (".h5", ".hdf5", ".onnx", ".pt", ".pth", ".png", ".jpg", ".parquet")
MOST_NOTES, LARGEST_NOTE, LARGEST_FLAG = 16, 1 << 20, 64
STREAMS, LARGEST_HEADER = (".gz", ".h5", ".hdf5", ".parquet", ".zip"), 2_048
"""The files that setup code may open for training to fill, and the size that they have until then."""
CLOCK_SLACK = 2.0
"""The tolerance in seconds for coarse file system timestamps."""
DAY = re.compile(r"(20\d\d\D?)?\d\d\D?\d\d|\d\d")


def ancestors(path: str) -> Iterator[str]:
    """The directories above an absolute path, the nearest first."""
    while path := path.rpartition(os.sep)[0]:
        yield path


def outermost(paths: Iterable[str]) -> list[str]:
    """Returns those of the absolute paths that are in none of the others."""
    found = set(paths)
    return sorted(path for path in found if found.isdisjoint(ancestors(path)))


class Journal:
    """An index of the file writes in a run's events. ``absolute`` maps a recorded path to a path on this host.

    Attributes:
        first: the first write event of each path.
        writers: the ranks that have written each path.
        marks: the set of paths for each value of ``Marked.mark``.
        trainings, state_directories: the training loops that have begun, and where their states are.
        has_updated: whether any attempt has finished its setup code.
        initial_checkpoints: the checkpoints that setup code has saved as the first of a training loop's series, and
            the directories above them.
    """

    def __init__(self, events: list[Event], absolute: Callable[[str], str] = str) -> None:
        self.first: dict[str, Wrote] = {}
        self.writers: dict[str, set[int]] = {}
        self.marks = defaultdict[str, set[str]](set)
        self.has_updated = any(note.name == UPDATED for note in only(Note, events))
        self.trainings = only(TrainingStarted, events)
        self.state_directories = [absolute(each.directory) for each in self.trainings]
        self._began_at = min((event.at for event in events), default=math.inf) - CLOCK_SLACK
        self._last_stages: dict[str, int] = {}
        """For each path, the latest stage in which it or anything below it was written."""
        for mark in only(Marked, events):
            self.marks[mark.mark].add(absolute(mark.path))
        for event in only(Wrote, events):
            path = absolute(event.path)
            self.writers.setdefault(path, set()).add(event.rank)
            known = self.first.setdefault(path, event)
            # Another rank may have been quicker to note the same file.
            known.is_new |= event.is_new and event.stage == known.stage
            self._note_change(path, event.stage)
        for writing in only(Writing, events):
            self._note_change(os.path.dirname(absolute(writing.path)), writing.stage)
        # What training writes is an output, also if the code between two loops reads it.
        self.marks["input"] -= {absolute(each.path) for each in only(Wrote, events) if each.is_of_loop}
        last = {(event.job, event.restarts, event.rank): event for event in only(Wrote, events)}.values()
        self._last_writes = {absolute(each.path) for each in last if each.is_of_loop and each.kind != "checkpoint"}
        self._early_results = self._find_early_results()
        self.initial_checkpoints: set[str] = set()
        for path in self._first_of_series():
            self.initial_checkpoints.update((path, *ancestors(path)))
            # Setup code that found this file would load it, instead of taking the same path as the first time.
            if os.path.lexists(path):
                self._note_change(path, self.first[path].stage + 1)

    def add(self, path: str, event: Wrote) -> None:
        """Adds a write of an earlier attempt that the record lacks."""
        self.first.setdefault(path, event)
        self._note_change(path, event.stage)

    def _note_change(self, path: str, stage: int) -> None:
        for each in (path, *ancestors(path)):
            self._last_stages[each] = max(stage, self._last_stages.get(each, 0))

    def _find_early_results(self) -> set[str]:
        """Returns the files that the script has only written, between creating an optimizer and a loop's first update.

        These are initial weights, or the results of a first evaluation. Many such files are more likely a dataset.
        """
        files = {
            path: each.stage
            for path, each in self.first.items()
            if each.has_optimizer and each.kind != "directory" and path not in self.marks["input"]
        }
        counts = Counter(files.values())
        return {path for path, stage in files.items() if counts[stage] <= MOST_NOTES}

    def _first_of_series(self) -> Iterator[str]:
        """Yields the checkpoints of setup code whose names differ only in numbers from one of the following loop."""
        saves = {path: each for path, each in self.first.items() if each.kind == "checkpoint" and each.is_new}
        series = {(each.stage, pattern_of(each.path)) for each in saves.values() if each.is_of_loop}
        for path, each in saves.items():
            if (each.stage + 1, pattern_of(each.path)) in series and path not in self.marks["input"]:
                yield path

    def has(self, path: str) -> bool:
        """Whether the run has written a path, or anything in it."""
        return path in self._last_stages

    def is_changed_after(self, path: str, stage: int) -> bool:
        """Whether the run has written a path, or anything in it, in a later stage."""
        return self._last_stages.get(path, 0) > stage

    def is_recent(self, path: str) -> bool:
        """Whether anything has changed an existing path since the run began."""
        return os.lstat(path).st_mtime >= self._began_at

    def is_log(self, path: str) -> bool:
        """Whether a file is a log, which is truncated to the restored step on resume."""
        return any(path in self.marks[mark] for mark in ("log", "table", "events"))

    def outputs(self, stage: int) -> set[str]:
        """The outputs that did not exist when this stage began for the first time."""
        with_inputs = {directory for path in self.marks["input"] for directory in ancestors(path)}
        new = {path: each for path, each in self.first.items() if each.is_new and each.stage >= stage}
        outputs = {
            path
            for path, each in new.items()
            if self.is_changed_after(path, stage) or (each.kind in ("directory", "link") and self.is_note(path))
            if path not in with_inputs and not self._is_flag(path)
        }
        # Before any update, the script may be no training, and may resume from its own files.
        beside = (path for path in new if os.path.dirname(path) in outputs or self.is_log(path))
        return outputs | {path for path in beside if self.is_note(path) and (self.has_updated or not _size(path))}

    def made_after(self, moment: float, rank: int, *, with_markers: bool = False) -> set[str]:
        """The outputs that a rank has created after a moment, except logs and what may be a marker of its failure.

        A file that a rename has created may have older content, as a rotated log does. ``with_markers`` adds the
        possible markers that have a number in their names, and so may be the first of a series.
        """
        own = {path: each for path, each in self.first.items() if each.is_new and each.rank == rank}
        series = {path: (each.job, each.restarts, pattern_of(each.path)) for path, each in own.items()}
        counts = Counter(series.values())

        def may_be_marker(path: str) -> bool:
            # An attempt fails only once, so a series of files with content has no markers.
            if counts[series[path]] > 1:
                return is_tiny(path, 0)
            return is_tiny(path) or (own[path].kind == "text" and path in self._last_writes)

        def is_wanted(path: str) -> bool:
            return with_markers and any(map(str.isdecimal, os.path.basename(path)))

        # The record has times in milliseconds.
        later = (path for path, each in own.items() if each.at > moment + 0.001 and not each.is_renamed)
        return {path for path in later if not self.is_log(path) and (is_wanted(path) or not may_be_marker(path))}

    def is_note(self, path: str) -> bool:
        """Whether a path is a small text file that the script only wrote, or a directory with a few such files.

        The directory may also have early results, and files that training has yet to fill.
        """
        if (event := self.first.get(path)) is None or path in self.marks["input"]:
            return False
        if event.kind != "directory":
            return event.kind == "link" or self.is_log(path) or (event.kind == "text" and _size(path) <= LARGEST_NOTE)
        inside = _first_entries(path, MOST_NOTES + 1)
        others = (each for each in inside if each not in self._early_results)
        return len(inside) <= MOST_NOTES and all(self.is_note(each) or self._is_unfilled(each) for each in others)

    def _is_unfilled(self, path: str) -> bool:
        """Whether setup code has only begun a file for training to fill: a stream, or an array that is still zero."""
        if path.endswith(STREAMS):
            return _size(path) <= LARGEST_HEADER
        return not self.has_updated and _begins_with_zeros(path)

    def first_name(self, new: Wrote, taken: Collection[str]) -> str:
        """Returns the path from the first attempt that corresponds to a newly named path, or an empty string.

        Args:
            new: the event for a path that does not exist.
            taken: the paths that this process has made again.
        """

        def attempt_of(path: str) -> tuple[str, str]:
            return self.first[path].job, self.first[path].restarts

        def distance(path: str) -> tuple[bool, bool, bool]:
            # A spawned process may write its log before it knows its rank, but the log's name has that.
            each = self.first[path]
            has_other_name = STAMP.sub("", each.path) != STAMP.sub("", new.path)
            return has_other_name, each.rank != new.rank, attempt_of(path) not in used

        alike = [
            path
            for path, each in self.first.items()
            if each.is_new and (each.kind, each.stage, each.pattern) == (new.kind, new.stage, new.pattern)
            if (each.has_time and new.has_time) or each.rank == new.rank
        ]
        # An attempt that has failed in its setup code may have left names that no later one has used.
        used = {attempt_of(path) for path in alike if self.is_changed_after(path, new.stage)}
        allowed = (path for path in alike if path not in taken and self._is_for_rank(path, new, alike))
        path = min(allowed, key=distance, default="")
        if not path or self._is_shared_day(path):
            return ""
        if new.has_time or (new.has_pid and self.first[path].has_pid):
            return path
        # Several names that differ in a number are those of classes, shards or folds.
        is_folder_of_notes = new.kind == "directory" and self.has_updated and self.is_note(path)
        is_output = self.is_changed_after(path, new.stage) or is_folder_of_notes
        is_single = sum(not used or attempt_of(each) in used for each in alike) == 1
        return path if is_single and new.stage == 0 and is_output else ""

    def _is_for_rank(self, path: str, new: Wrote, alike: list[str]) -> bool:
        """Whether the rank of ``new`` has written ``path``, one of the ``alike`` paths, or shares it as a folder."""
        old = self.first[path]
        if new.rank in self.writers.get(path, {old.rank}):
            return True
        if new.kind != "directory" or STAMP.sub("", old.path) != STAMP.sub("", new.path):
            return False
        # A rank's number just before the time looks like a part of it.
        numbers = zip(re.findall(r"\d+", old.path), re.findall(r"\d+", new.path), strict=False)
        if (str(old.rank), str(new.rank)) in numbers:
            return False
        is_new_rank = all(new.rank not in ranks for ranks in self.writers.values())
        return not is_new_rank or len({self.first[each].rank for each in alike}) == 1

    def _is_shared_day(self, path: str) -> bool:
        """Whether ``path`` is a per-day directory, like Hydra's, that jobs share and that has a folder per run."""
        inner = (os.path.basename(other) for other in self.first if os.path.dirname(other) == path)
        return bool(DAY.fullmatch(os.path.basename(path))) and any(re.search(r"\d\d\D?\d\d", name) for name in inner)

    def _is_flag(self, path: str) -> bool:
        """Whether ``path`` looks like a marker that the script wrote just before it failed.

        A script that tests its recovery writes a tiny file just before it fails, so that it fails only once.
        """
        if path not in self._last_writes or self.is_log(path) or not self.first[path].is_of_loop:
            return False
        return is_tiny(path)


def is_tiny(path: str, largest: int = LARGEST_FLAG) -> bool:
    """Whether a path is as small as a marker: an empty directory, or a file of a few bytes."""
    return not _first_entries(path, 1) if os.path.isdir(path) else _size(path) <= largest


def _size(path: str) -> int:
    with contextlib.suppress(OSError):
        return os.path.getsize(path)
    return 0


def _begins_with_zeros(path: str) -> bool:
    # Reading a pipe would block.
    if os.path.isfile(path):
        with contextlib.suppress(OSError), io.FileIO(path) as file:
            return set(file.read(LARGEST_NOTE)) == {0}
    return False


def _first_entries(directory: str, count: int) -> list[str]:
    with contextlib.suppress(OSError), os.scandir(directory) as entries:
        return list(itertools.islice((each.path for each in entries if not each.name.startswith((".", "_"))), count))
    return []
