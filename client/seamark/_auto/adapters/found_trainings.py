"""Records whether ``--auto-resume`` found a training loop in this process, and warns about unprotected loops."""

from __future__ import annotations

import sys
import threading
from collections.abc import Collection

from seamark._auto.phases import REPLAY
from seamark._auto.run.script_run import current_run
from seamark._base.aborts import RunRefused
from seamark._worker.connection.notices import abort_job, tell_user
from seamark._worker.errors.hook_errors import has_failed, tell_unprotected

NOTHING = (
    "--auto-resume has found no training loop, so the script runs without snapshots. Auto-resume needs a Trainer of "
    "transformers, Lightning or torchtitan, or a for or while loop that updates the weights, in the main thread and "
    "after init_process_group"
)
LONGEST_WITHOUT_TRAINING = 60.0
"""Seconds after its first batch at which a script without an optimizer is told that it is not protected."""

_found: set[bool] = set()
"""The kinds of training loops found so far: True for a framework's trainer, False for a custom loop."""


def note_found(*, is_trainer: bool = True) -> None:
    """Records that a training loop was found, and that the user has been told whether it is protected."""
    _found.add(is_trainer)


def has_found_trainer() -> bool:
    """Whether a framework's trainer was found, in which case the script's custom loops are not tracked."""
    return True in _found


def leave_alone(reason: str, *, is_trainer: bool = True) -> None:
    """Marks the run as unprotected, and tells the user why it gets no snapshots."""
    note_found(is_trainer=is_trainer)
    run = current_run()
    if is_trainer and run and run.parent and run.position.phase in REPLAY:
        refusal = RunRefused(f"--resume-from: this training can't have the state of its parent, because {reason}")
        abort_job(refusal)
        raise refusal
    tell_unprotected(f"this training runs without auto-resume, because {reason}")
    if run:
        # A trainer loads its checkpoint later.
        run.leave_unprotected(may_still_resume=is_trainer)


def tell_of_updates(place: str, why: str) -> None:
    """Warns about weight updates that happen outside any instrumented loop."""
    note_found(is_trainer=False)
    tell_unprotected(f"--auto-resume has found no training loop around {place}, so it gets no snapshots. {why}")
    run = current_run()
    if run and not run.trainings:
        run.leave_unprotected()


def expect_training(optimizers: Collection[object]) -> None:
    """Warns later if a script that has begun to read batches still has no optimizer, as in batch inference."""

    def warn() -> None:
        run = current_run()
        if not optimizers and _has_found_nothing() and not (run and run.saved):
            tell_user("not protected so far: the script reads batches but does not train. A failure would repeat that")

    if not optimizers:
        timer = threading.Timer(LONGEST_WITHOUT_TRAINING, warn)
        timer.daemon = True
        timer.start()


def tell_that_nothing_is_found() -> None:
    """Warns once if no training loop was found, unless the script uses ``track`` or ``call.live``."""
    if _has_found_nothing():
        tell_unprotected(NOTHING)


def _has_found_nothing() -> bool:
    trainings = sys.modules.get("seamark._engine.trainings")
    return not _found and not has_failed() and not (trainings and trainings.has_trainings())
