"""Foresees, before the script runs, whether it continues from a saved state, from its own checkpoint, or neither."""

from __future__ import annotations

import os
from typing import NamedTuple

from seamark._auto.files.writers.writings import has_unfinished_files
from seamark._auto.record import directory, finished
from seamark._auto.record.events import (
    Event,
    RunRecord,
    TrainingStarted,
    Wrote,
    latest_trainings,
    only,
)
from seamark._base.environment import (
    RESUME_STEP,
)


class ExpectedResume(NamedTuple):
    """How an attempt is expected to continue its run.

    Attributes:
        saved: the training loops of earlier attempts, in order.
        has_state: whether a snapshot or checkpoint is expected to exist.
        script_resumes_itself: whether the script's own checkpoints have the progress.
    """

    saved: list[TrainingStarted]
    has_state: bool
    script_resumes_itself: bool


def expect_resume(
    earlier: list[Event], record: RunRecord, *, has_state_elsewhere: bool, is_protected: bool, has_lost_files: bool
) -> ExpectedResume:
    """Compares the states of the ``earlier`` attempts with the checkpoints that their script has written.

    Args:
        has_state_elsewhere: whether there is a state in memory, or in the run's parent.
        is_protected: False if the script has trained without snapshots.
        has_lost_files: whether another training of the command has overwritten a file of this run's steps.
    """
    saved = latest_trainings(earlier)
    if has_state_elsewhere or not saved:
        return ExpectedResume(saved, has_state=True, script_resumes_itself=not is_protected)
    times = [directory.saved_at(record.absolute(each.directory)) for each in saved]
    saved_at = max(times)
    has_state = saved_at > 0
    if not is_protected:
        return ExpectedResume(saved, has_state, script_resumes_itself=True)
    # The files then go back to the last state, as if the run had never reached the loops behind it.
    while has_state and not times.pop() and saved[-1].loop[0]:
        saved.pop()
    prefers_newer = saved[-1].prefers_newer and RESUME_STEP not in os.environ and not has_unfinished_files(earlier)
    # A finished training that is too short for a checkpoint begins again, and so takes its lines back.
    may_resume = prefers_newer or not (has_state or finished.has_ended(earlier))
    resumes_itself = may_resume and not has_lost_files and _script_saved_at(earlier, record) > saved_at
    return ExpectedResume(saved, has_state, resumes_itself)


def _script_saved_at(earlier: list[Event], record: RunRecord) -> float:
    """Returns the time of the newest checkpoint that a training loop of the script has written, or 0."""
    saves = (each for each in only(Wrote, earlier) if each.kind == "checkpoint" and each.is_of_loop)
    paths = (record.absolute(each.path) for each in saves)
    return max(map(os.path.getmtime, filter(os.path.exists, paths)), default=0.0)
