"""Finds what earlier jobs have saved for a command, before its ranks exist. It imports no torch, and changes nothing.

A directory that can't be read raises an OSError, or a `RestartAbort` for a record. It never counts as empty.
"""

from __future__ import annotations

import os
from collections.abc import Iterator, Mapping
from pathlib import Path

from seamark._auto.record import directory, finished, names
from seamark._auto.record.events import TrainingStarted, only, read_events
from seamark._auto.record.fingerprint import Sources
from seamark._auto.record.outside import with_moved
from seamark._checkpoint_files.files import names_in, steps
from seamark._objects.locations import any_store, store_at
from seamark._storage.disk import snapshot_files
from seamark._storage.memory.description import is_complete


class UndecidedError(OSError):
    """Only the ranks can tell whether the job has a checkpoint."""


def runs_called(name: str, environ: Mapping[str, str]) -> list[str]:
    """Returns the directories of the unfinished runs called ``name``, first the one that the ranks would prefer."""
    if store_at(name):
        return [finished.current(name)]
    parent, identity = os.path.split(name)
    found = (f"{parent}/{each}" for each in sorted(names_in(Path(parent))) if each.partition(".")[0] == identity)
    runs = [path for path in found if ".removed-" not in os.path.basename(path) and not finished.is_finished(path)]
    sources = Sources(environ)
    return sorted(runs, key=lambda path: directory.has_other_variables(read_events(path), sources))


def states_of(run: str, roots: Mapping[str, str]) -> dict[str, int]:
    """Returns the newest step in each directory that has a checkpoint of ``run``, the latest training loop last."""
    # The record's own search ignores a directory that can't be listed.
    has_folders = any(name.endswith("-1") for name in any_store(run).listing().folders)
    events = read_events(run)
    trainings = {each.number: each for each in only(TrainingStarted, events)}
    if has_folders and not trainings:
        raise UndecidedError(f"{run} has no record")
    roots = with_moved(roots, events)
    places = [names.absolute(trainings[number].directory, roots) for number in sorted(trainings)]
    return {place: step for place in places if (step := newest_step(place)) is not None}


def newest_step(path: str) -> int | None:
    """Returns the newest step with a complete checkpoint in one training's directory; None if it has no checkpoint.

    Raises:
        UndecidedError: it has only parts of checkpoints, whose other parts may be on the disks of other hosts.
    """
    if store_at(path):
        return max(directory.saved_steps(path), default=None)
    place = Path(path)
    folders = snapshot_files.folders_in(place)
    shards = [place / name for name in names_in(place) if name.startswith("shard-")]
    of_shards = [steps(names_in(shard), ".done") for shard in shards]
    complete = steps(names_in(place), ".done")
    if of_shards:
        complete |= set.intersection(*of_shards)
    newest_first = sorted(folders, key=folders.__getitem__, reverse=True)
    if folder := next(filter(_has_all_ranks, newest_first), None):
        complete.add(folders[folder])
    if not complete and (folders or any(of_shards)):
        raise UndecidedError(f"{path} has only parts of checkpoints")
    return max(complete, default=None)


def other_runs(name: str, programs: set[str], roots: Mapping[str, str]) -> Iterator[tuple[str, dict[str, int]]]:
    """Yields the stopped runs of ``programs`` beside the run called ``name``, each with its `states_of`."""
    for path in directory.unused_states(name, programs, roots):
        if states := states_of(path, roots):
            yield path, states


def _has_all_ranks(folder: Path) -> bool:
    descriptions = map(snapshot_files.description_in, snapshot_files.files_in(folder))
    return is_complete([each for each in descriptions if each])
