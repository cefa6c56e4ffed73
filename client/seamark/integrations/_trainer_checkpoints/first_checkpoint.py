"""Notices a checkpoint that a script asks for, but that its training would not use.

A training begins with the checkpoint that the script gives, and continues after a fault from its own. So rank 0 notes
beside these with which one it has begun.

Many scripts give a checkpoint as soon as there is one. So it is no mistake if they ask for another one after a fault
than at first.
"""

from __future__ import annotations

import os
from pathlib import Path

from seamark._base.environment import GENERATION
from seamark.inprocess.call_wrapper import CallWrapper

NOTE = "began-with.txt"
REFUSED = "refused.txt"
"""Exists from the error until the next job begins, so that each restart fails like the first start."""


def has_restarted(call: CallWrapper) -> bool:
    """Whether this job has begun before, in this process or in others."""
    return call.state.restarts > 0 or os.environ.get(GENERATION, "0") != "0"


def check_first_checkpoint(
    directory: Path, newest: Path | None, given: object, argument: str, *, restarted: bool = False
) -> None:
    """Only rank 0 calls this, before each start.

    Args:
        directory: has the training's own checkpoints.
        newest: the one from which the training continues.
        given: the checkpoint that the script asks for; None for none.
        argument: the name with which it does.
        restarted: the job has begun before.

    Raises:
        ValueError: the training continues from ``newest``, and has not begun with ``given``.
    """
    note, refused = directory / NOTE, directory / REFUSED
    if not restarted:
        refused.unlink(missing_ok=True)
    if newest is None or (given is not None and Path(str(given)).absolute() == newest.absolute()):
        if given is None:
            note.unlink(missing_ok=True)
        else:
            directory.mkdir(parents=True, exist_ok=True)
            note.write_text(str(given))
        return
    began_so = given is None or (note.exists() and note.read_text() == str(given))
    if not began_so and (refused.exists() or not restarted):
        refused.touch()
        raise ValueError(
            f"{argument}={str(given)!r} would not be used: {directory} has a training that did not begin with it. "
            f"Leave out {argument} to continue from {newest}, or use another directory"
        )
