"""Gives each training of a job checkpoints of its own, also if the script names one directory for all, as a sweep may.

A training is known by its place in the script: the wrapped call, and the trainings before it in that call. The first
one that names a directory gets it, and later ones get ``training-2``, ``training-3`` and so on inside it.
"""

from __future__ import annotations

import os
from pathlib import Path

from seamark._base.environment import JOB
from seamark._worker.notices import report_found, tell_user
from seamark.checkpointing.files import make_directory
from seamark.checkpointing.job_lock import lock_directory, new_job_label, unlock_all
from seamark.checkpointing.places import place_for_saving
from seamark.inprocess.call_wrapper import CallWrapper
from seamark.integrations._trainer_checkpoints.first_checkpoint import has_restarted

LIST = "trainings.txt"
"""The job's name, then its trainings in this directory. A replacement leaves out calls, so it can't count them."""

_LABEL = new_job_label()

_named: set[Path] = set()
"""The lists that this process has used. In a job that has not restarted, any other is from an earlier job."""


def next_training(call: CallWrapper) -> str:
    """The name of the training that begins now. Each rank calls this once for each training."""
    calls, trainings = call.next_place()
    return f"call {calls + 1}, training {trainings + 1}"


def directory_of(training: str, call: CallWrapper, named: Path) -> Path:
    """Where a training has its checkpoints if the script has named this directory. Only rank 0 calls this.

    Raises:
        WrongDirectory: another running job uses it.
    """
    unlock_all()
    # After a restart, the lock may still be that of this job's own earlier process.
    lock_directory(str(named), _LABEL, is_checked=not has_restarted(call))
    make_directory(named)
    file, job = place_for_saving(named.absolute()) / LIST, os.environ.get(JOB, "")
    is_known = (has_restarted(call) or file in _named) and file.exists()
    lines = file.read_text().splitlines() if is_known else []
    _named.add(file)
    if lines[:1] != [job]:
        lines = [job]
    if training not in lines:
        lines.append(training)
        (new := file.with_suffix(".new")).write_text("\n".join(lines))
        new.replace(file)
    number = lines.index(training)
    if number == 1:
        return named
    own = named / f"training-{number}"
    tell_user(f"{named} has the checkpoints of an earlier training of this job, so the next one uses {own}")
    return own


def tell_of_continuing(step: int, checkpoint: Path) -> None:
    """Say on the terminal from which step and checkpoint a training continues."""
    report_found(checkpoint.parent, step)
    tell_user(f"the training continues after step {step}, from {checkpoint}")
