"""What a worker knows about the drill of its job, and how it calls the drill off. This module imports no torch."""

from __future__ import annotations

import os

from seamark._base.environment import DRILL, DrillStage
from seamark._worker.connection.notices import report_drill

_is_called_off = False


def is_drill_due() -> bool:
    """Returns whether the coordinator expects a drill, and this process knows of no reason against it."""
    return os.environ.get(DRILL) == DrillStage.DUE and not _is_called_off


def follows_drill() -> bool:
    """Returns whether this process was started because of the drill, and so not because of a failure."""
    return os.environ.get(DRILL) == DrillStage.RESUMED


def call_off_drill(reason: str, *, reported_step: int = 0) -> None:
    """Prevents a drill that is due. The terminal shows the first ``reason`` of the job after the word "because".

    ``reported_step`` withdraws this rank's report of a kill after that step.
    """
    global _is_called_off
    if is_drill_due():
        _is_called_off = True
        report_drill(step=reported_step, called_off=reason)
