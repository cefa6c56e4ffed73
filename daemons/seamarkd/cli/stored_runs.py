"""Finds the runs of ``--auto-resume`` in a directory or a bucket, and downloads their outputs."""

from __future__ import annotations

import contextlib
import os
import re
from collections.abc import Callable
from typing import NamedTuple

from seamark._auto.record import finished
from seamark._auto.record.events import Event, read_events
from seamark._auto.record.parent import Parent, dead_ends_in
from seamark._auto.sync.lists import OutputEntry, OutputList, Shelf
from seamark._auto.sync.saved_states import stored_lists
from seamark._auto.sync.unpacking import Unpacker, downloads, is_valid
from seamark._base import urls
from seamark._base.exceptions import RestartAbort
from seamark._objects.chunks import DamagedObject
from seamark._objects.locations import any_store

RUN = re.compile(r"_seamark(-[-0-9a-f]+)?(\.\d+)?")
PROBLEMS = {
    "in the way": "is not written, because another file is in its place",
    "refused": "is not written, because it leads out of the directory",
    "damaged": "is damaged",
}


class StoredRun(NamedTuple):
    """A run's directory, whether it has finished, the newest list of outputs of each host, and its parent."""

    directory: str
    is_finished: bool
    outputs: dict[int, OutputList]
    parent: Parent | None
    dead_ends: set[tuple[str, int]]
    """A result of `dead_ends_in`."""
    damaged_lists: list[str]
    """What is wrong with each host's list that is not among the ``outputs``."""

    @property
    def files(self) -> list[OutputEntry]:
        """The stored files of all hosts."""
        return [entry for each in self.outputs.values() for entry in each.entries.values() if entry.kind == "file"]


def run_of(training: str) -> str:
    """Returns the directory of the run that a directory with checkpoints belongs to, or an empty string."""
    return next((path for path in (training, os.path.dirname(training)) if RUN.fullmatch(os.path.basename(path))), "")


def runs_in(location: str) -> list[str]:
    """Returns ``location`` if it is a run's directory, and otherwise the runs' directories in it."""
    if RUN.fullmatch(os.path.basename(location)):
        return [location] * finished.exists(location)
    names = filter(RUN.fullmatch, sorted(any_store(location).listing().folders))
    return [*filter(finished.exists, (f"{location}/{name}" for name in names))]


def read_run(directory: str) -> StoredRun:
    """Reads what is known of a run besides its checkpoints. Raises an OSError if that fails."""
    outputs = {}
    damaged_lists = []
    for host, name in stored_lists(directory).items():
        try:
            if name:
                outputs[host] = Shelf(directory, host).read(name)
        except DamagedObject as error:
            damaged_lists.append(str(error))
    events: list[Event] = []
    # The checkpoints of a run with a damaged record can still be listed and exported.
    with contextlib.suppress(RestartAbort):
        events = read_events(directory)
    is_finished = finished.is_finished(directory)
    return StoredRun(directory, is_finished, outputs, Parent.noted_in(events), dead_ends_in(events), damaged_lists)


def damaged_files(run: StoredRun, on_progress: Callable[[int], object]) -> list[str]:
    """Reads all stored outputs of a run, and returns the paths of those that are damaged."""
    damaged: list[str] = []
    for host, outputs in run.outputs.items():
        files = {path: entry for path, entry in outputs.entries.items() if entry.kind == "file"}
        valid = {path: entry for path, entry in files.items() if is_valid("file", entry)}
        damaged += files.keys() - valid.keys()
        chunks = downloads(Shelf(run.directory, host), list(valid.values()), on_progress)
        for path, entry in valid.items():
            if sum(next(chunks) is None for _ in entry.chunks):
                damaged.append(path)
    return [path.removeprefix("./") for path in damaged]


def download(run: StoredRun, target: str, on_progress: Callable[[int], object]) -> tuple[int, list[str]]:
    """Writes a run's outputs below ``target``. Returns the number of files that are there, and the problems.

    A path outside of the run's working directory loses its first slash. If hosts have different files of one name,
    those of the later hosts go to ``host-N``.
    """
    count, problems, seen = 0, list(run.damaged_lists), dict[str, OutputEntry]()
    for host, outputs in run.outputs.items():
        entries = {}
        for stored, entry in outputs.entries.items():
            first = seen.setdefault(path := stored.removeprefix(".").removeprefix("/"), entry)
            is_same = (first.kind, first.version) == (entry.kind, entry.version)
            if first is entry or not is_same:
                entries[path if is_same else f"host-{host}/{path}"] = entry
        unpacker = Unpacker(Shelf(run.directory, host), urls.real(target), on_progress=on_progress)
        for path, outcome in unpacker.unpack(entries).items():
            if outcome in ("written", "equal"):
                count += entries[path].kind == "file"
            else:
                problems.append(f"{path} {PROBLEMS[outcome]}")
        problems += [f"{path.removeprefix('./')} was not stored in time" for path in outputs.missing]
    return count, problems
