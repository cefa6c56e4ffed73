"""Which trainings ``--auto-resume`` has found in this process, and what it says of those that get no snapshots."""

from __future__ import annotations

import sys

from seamark._worker.hook_errors import has_failed
from seamark._worker.notices import tell_user
from seamark.integrations.runs.run import RUN

NOTHING = (
    "--auto-resume has found no training, so the script runs as without it. It needs a Trainer of transformers, "
    "Lightning or torchtitan, or a for or while loop in the script's own files in which a torch.optim.Optimizer steps, "
    "in the main thread and after init_process_group. SEAMARK_OWN_PACKAGES names installed packages that count too"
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
    RUN.leave_unprotected()
    tell_user(f"this training runs as without auto-resume, because {reason}")


def tell_that_nothing_is_found() -> None:
    """Does so once, unless the script uses ``track`` or ``call.live``."""
    trainings = sys.modules.get("seamark._engine.trainings")
    if not _found and not has_failed() and not (trainings and trainings.has_trainings()):
        tell_user(NOTHING)
