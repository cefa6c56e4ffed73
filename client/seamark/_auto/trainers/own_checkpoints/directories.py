"""Gives each training run of a job its own checkpoint directory, even if the script reuses one, as in a sweep.

A run is identified by its position in the script: the wrapped call, and the number of runs before it in that call. The
first run to name a directory uses it. Later runs use ``training-2``, ``training-3`` and so on inside it.
"""

from __future__ import annotations

import os
from pathlib import Path

from seamark._auto.trainers.own_checkpoints.first_checkpoint import has_restarted
from seamark._base.environment import JOB
from seamark._base.shown_paths import shown_path
from seamark._checkpoint_files.files import make_directory
from seamark._checkpoint_files.job_lock import lock_directory, new_job_label, unlock_all
from seamark._checkpoint_files.places import place_for_saving
from seamark._worker.connection.notices import report_found, tell_user
from seamark.inprocess.call_wrapper import CallWrapper

LIST = "trainings.txt"
"""The file that lists the job's name, followed by the job's runs in this directory.

A replacement worker skips earlier calls, so it can't count the runs itself.
"""

_LABEL = new_job_label()

_named: set[Path] = set()
"""The `LIST` files that this process has used. Unless the job has restarted, any other is from an earlier job."""


def next_training(call: CallWrapper) -> str:
    """Returns the name of the training run that is starting. Each rank calls it once per run."""
    calls, trainings = call.next_place()
    return f"call {calls + 1}, training {trainings + 1}"


def directory_of(training: str, call: CallWrapper, named: Path) -> Path:
    """Returns a run's checkpoint directory, given the directory that the script named. Call it only on rank 0.

    Raises:
        WrongDirectory: another running job uses ``named``.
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
    tell_user(f"{named} has the checkpoints of an earlier training run of this job, so the next one uses {own}")
    return own


def tell_of_continuing(step: int, checkpoint: Path) -> None:
    """Tells the user from which step and checkpoint training resumes."""
    report_found(checkpoint.parent, step)
    tell_user(f"the training continues after step {step}, from {shown_path(checkpoint)}")
