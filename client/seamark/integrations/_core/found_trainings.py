"""Which trainings ``--auto-resume`` has found in this process, and what it says of those that get no snapshots."""

from __future__ import annotations

import sys

from seamark._worker.hook_errors import has_failed, tell_unprotected
from seamark.integrations.runs.run import RUN

NOTHING = (
    "--auto-resume has found no training, so the script runs as without it. It needs a Trainer of transformers, "
    "Lightning or torchtitan, or a for or while loop that updates the weights, in the main thread and after "
    "init_process_group"
)

_found: set[bool] = set()
"""For each kind of training that was found, whether it is that of a framework."""


def note_found(*, is_trainer: bool = True) -> None:
    """Notes that a training was found, and that the user has been told what becomes of it."""
    _found.add(is_trainer)


def has_found_trainer() -> bool:
    """Whether a framework trains, so that the script's own loops are left alone."""
    return True in _found


def leave_alone(reason: str, *, is_trainer: bool = True) -> None:
    """Tells the user why a training gets no snapshots."""
    note_found(is_trainer=is_trainer)
    tell_unprotected(f"this training runs as without auto-resume, because {reason}")
    RUN.leave_unprotected()


def tell_of_updates(place: str, why: str) -> None:
    """Warns of updates around which no loop with hooks runs."""
    note_found(is_trainer=False)
    tell_unprotected(f"--auto-resume has found no training loop around {place}, so a failure repeats its steps. {why}")
    if not RUN.trainings:
        RUN.leave_unprotected()


def tell_that_nothing_is_found() -> None:
    """Does so once, unless the script uses ``track`` or ``call.live``."""
    trainings = sys.modules.get("seamark._engine.trainings")
    if not _found and not has_failed() and not (trainings and trainings.has_trainings()):
        tell_unprotected(NOTHING)
