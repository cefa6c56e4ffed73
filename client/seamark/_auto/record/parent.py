"""Finds the *parent* of a run with ``--resume-from``: the stopped or finished run from whose checkpoint it starts.

The new run copies the part of the parent's record that describes the script's files. So its setup code runs as at a
restart, and its logs can continue. Nothing here changes the parent's directory.
"""

from __future__ import annotations

import os
import re
import time
from collections.abc import Iterator
from typing import NamedTuple

import msgspec

from seamark._auto.record import directory, names
from seamark._auto.record.events import (
    PARENT,
    UPDATED,
    Event,
    Marked,
    Note,
    RunRecord,
    TrainingStarted,
    Wrote,
    latest_trainings,
    only,
    read_events,
)
from seamark._auto.record.fingerprint import RunFingerprint
from seamark._auto.record.outside import OUTSIDE, with_moved
from seamark._base import urls
from seamark._base.aborts import RunRefused
from seamark._base.shell import shell_command
from seamark._base.shortening import listed
from seamark._base.shown_paths import shown_path
from seamark._objects.locations import any_store
from seamark._objects.saves import ABANDONED
from seamark._objects.store import abort_after

DEAD_END = "no position at the end of training"
"""With a training's number, the name of the `Note` with the step of a final state from which no run can continue."""
MOST_FOLDERS = 200
STATE = re.compile(r"(loop|trainer|final)-\d+")
IN_STEP = re.compile(r"(?P<state>.*?)(/shard-[-\d]+)?/(step|snapshot)_(?P<step>\d{8,})[^/]*(/rank-[^/]+)?", re.DOTALL)
RUN_DIRECTORY = re.compile(rf"{names.DIRECTORY}(-[0-9a-f]{{8}}(?:-(?P<set>\d+)-[0-9a-f]{{8}})?(-1)?)?(\.\d+)?")


class ParentLoop(msgspec.Struct):
    """A training loop of the parent, and the checkpoint from which the new run continues it. It is a stored format.

    Attributes:
        loop, fingerprint: as in `TrainingStarted`.
        directory, step: an empty string and 0 if the loop has no checkpoint.
    """

    loop: tuple[str, int]
    directory: str = ""
    step: int = 0
    fingerprint: RunFingerprint | None = None


class Parent(msgspec.Struct):
    """The run in the directory ``run``, from which another has started at the Unix time ``at``. It is a stored format.

    Attributes:
        loops: its training loops, up to the one that the new run continues.
        seed: as in `TrainingStarted`.
        job: the first job of the new run.
    """

    run: str
    loops: list[ParentLoop]
    seed: str
    at: float
    job: str

    @classmethod
    def noted_in(cls, events: list[Event]) -> Parent | None:
        """Returns the parent that a run's record names, if any."""
        values = (note.value for note in only(Note, events) if note.name == PARENT)
        return next((msgspec.convert(value, cls) for value in values), None)

    @property
    def step(self) -> int:
        """The step from which the new run has started."""
        return self.loops[-1].step

    @property
    def set_number(self) -> int:
        """Which of a command's sets of ranks has trained the parent, from 1."""
        found = RUN_DIRECTORY.fullmatch(os.path.basename(self.run))
        return int(found["set"] or 1) if found else 1

    def trainings(self, run: str) -> list[TrainingStarted]:
        """Returns the parent's training loops as if the new run in ``run`` had reached them."""
        return [
            TrainingStarted(number, each.loop, state_directory(run, number, each.loop), seed=self.seed, at=self.at)
            for number, each in enumerate(self.loops)
        ]


class _Candidate(NamedTuple):
    """A run that ``--resume-from`` may mean. Each loop has the directory of each checkpoint, by step."""

    run: str
    events: list[Event]
    loops: list[tuple[TrainingStarted, dict[int, str]]]

    def __str__(self) -> str:
        return f"{shown_path(self.run)} (step {max([steps for _, steps in self.loops if steps][-1])})"


def state_directory(run: str, number: int, loop: tuple[str, int]) -> str:
    """Returns the directory inside ``run`` for the state of the training loop ``number``."""
    return f"{run}/{'loop' if loop[0] else 'trainer'}-{number + 1}"


def find_parent(location: str, step: int | None, own: str, record: RunRecord) -> tuple[Parent, list[Event]]:
    """Returns the parent at ``location``, and the events that the new run gets from its record.

    Args:
        step: the wanted step; None for the latest one.
        own: the identity of the new run, whose directory may be at the same location.
        record: the new run's record.

    Raises:
        RestartAbort: there is no such checkpoint, or several runs have one.
    """
    try:
        found = _only_candidate(location, own)
    except OSError as error:
        raise abort_after(error, f"--resume-from: {location} can't be read: {error}", RunRefused) from None
    loops = found.loops[: max(number for number, (_, steps) in enumerate(found.loops) if steps) + 1]
    if step is not None:
        known = listed(sorted({each for _, steps in loops for each in steps}, reverse=True), 30)
        while loops and step not in loops[-1][1]:
            loops.pop()
        if not loops:
            raise RunRefused(
                f"--resume-step: {shown_path(found.run)} has no checkpoint of step {step} from which a run can "
                f"continue. Choose one of these steps: {known}"
            )
    chosen = [max(steps, default=0) for _, steps in loops]
    chosen[-1] = step or chosen[-1]
    parts = [
        ParentLoop(each.loop, steps.get(at, ""), at, each.fingerprint)
        for (each, steps), at in zip(loops, chosen, strict=True)
    ]
    seed = next((each.seed for each in only(TrainingStarted, found.events) if each.seed), "")
    events = [each for each in found.events if each.program in ("", loops[-1][0].program)]
    return Parent(found.run, parts, seed, time.time(), record.job), list(_inherited(events, record.program))


def _refuse_single_step(location: str) -> None:
    """Raises RunRefused with the options to write instead, if ``location`` is the folder or a file of one step."""
    if found := IN_STEP.fullmatch(location):
        run = re.sub(rf"/{STATE.pattern}$", "", found["state"])
        if RUN_DIRECTORY.fullmatch(os.path.basename(run)):
            options = shell_command(["--resume-from", shown_path(run), "--resume-step", str(int(found["step"]))])
            raise RunRefused(f"--resume-from takes the directory of a run, and not one of its steps: write {options}")


def _only_candidate(location: str, own: str) -> _Candidate:
    _refuse_single_step(location)
    if not urls.is_url(location) and not os.path.isdir(location):
        raise RunRefused(
            f"--resume-from: {location} is not a directory. Name the --checkpoint-dir of the earlier run, or the "
            "directory _seamark-... that its job has printed"
        )
    abandoned = ""
    if os.path.basename(location).startswith(ABANDONED):
        location, abandoned = os.path.split(location)
    if STATE.fullmatch(os.path.basename(location)):
        location = os.path.dirname(location)
    runs = [location] if RUN_DIRECTORY.fullmatch(os.path.basename(location)) else _runs_in(location, own)
    # A trainer's directory may be beside that of its run, with a copy of the record.
    found: dict[frozenset[str], _Candidate] = {}
    for each in sorted((_candidate(run, abandoned) for run in runs), key=lambda each: len(each.events)):
        found[frozenset(place for _, steps in each.loops for place in steps.values())] = each
    found.pop(frozenset(), None)
    if not found and re.fullmatch(r"checkpoint[-_]\d+", os.path.basename(location)):
        raise RunRefused(
            f"--resume-from: {location} is a checkpoint of the script itself. Pass it to the script's own option, or "
            "name the directory of a run, which seamark checkpoints list shows, and choose a step with --resume-step"
        )
    if not found:
        raise RunRefused(
            f"--resume-from: {location} has no checkpoint of a run with --auto-resume. A finished run stays only with "
            "--checkpoint-dir or --keep-finished. seamark checkpoints list shows what a directory has"
        )
    if len(found) > 1:
        raise RunRefused(f"--resume-from: {location} has several runs. Name one of these: {listed(found.values())}")
    return found.popitem()[1]


def _runs_in(location: str, own: str, *, may_descend: bool = True) -> list[str]:
    """Returns the directories of the other runs in ``location``, or else of those in its folders."""
    folders = sorted(any_store(location).listing().folders)
    runs = [f"{location}/{name}" for name in filter(RUN_DIRECTORY.fullmatch, folders) if not name.startswith(own)]
    for name in [] if runs or not may_descend else folders[:MOST_FOLDERS]:
        if urls.is_url(path := f"{location}/{name}") or os.access(path, os.R_OK | os.X_OK):
            runs += _runs_in(path, own, may_descend=False)
    return runs


def dead_ends_in(events: list[Event]) -> set[tuple[str, int]]:
    """Returns the directory's name and the step of each final checkpoint from which no run can continue."""
    notes = {note.name: note.value for note in only(Note, events)}
    return {
        (f"final-{each.number + 1}" if each.loop[0] else os.path.basename(each.directory), notes[name])
        for each in only(TrainingStarted, events)
        if (name := f"{DEAD_END} {each.number}") in notes
    }


def _candidate(run: str, abandoned: str) -> _Candidate:
    """Reads a run. If one of its loops has the folder ``abandoned``, the checkpoints in that are the run's last."""
    events = read_events(run)
    dead_ends = dead_ends_in(events)
    loops: list[tuple[TrainingStarted, dict[int, str]]] = []
    for training in latest_trainings(events):
        state = _state_of(run, training, events)
        if abandoned and (steps := _steps_in([f"{state}/{abandoned}"], dead_ends)):
            return _Candidate(run, events, [*loops, (training, steps)])
        loops.append((training, _steps_in([state, f"{run}/final-{training.number + 1}"], dead_ends)))
    return _Candidate(run, events, [] if abandoned else loops)


def _state_of(run: str, training: TrainingStarted, events: list[Event]) -> str:
    name = os.path.basename(training.directory)
    if STATE.fullmatch(name):
        return f"{run}/{name}"
    if name == os.path.basename(run):
        return run
    # Without --checkpoint-dir, the run's directory is in the script's working directory.
    return names.absolute(training.directory, with_moved({".": os.path.dirname(run)}, events))


def _steps_in(places: list[str], dead_ends: set[tuple[str, int]]) -> dict[int, str]:
    """Returns the directory of each checkpoint from which a training loop can continue, by step."""
    return {
        step: path
        for path in places
        for step in directory.saved_steps(path)
        if (os.path.basename(path), step) not in dead_ends
    }


def _inherited(events: list[Event], program: str) -> Iterator[Event]:
    for event in events:
        if isinstance(event, Wrote) and event.kind != "link":
            # A path with another number or time in it is the new run's own, and must not become a link.
            yield msgspec.structs.replace(event, pattern=0, has_time=False, job=PARENT, program=program)
        elif (isinstance(event, Marked) and event.mark != "made again") or (
            isinstance(event, Note)
            and (event.name in (UPDATED, OUTSIDE, "removed") or event.name.startswith("lightning "))
        ):
            yield msgspec.structs.replace(event, job=PARENT, program=program)
