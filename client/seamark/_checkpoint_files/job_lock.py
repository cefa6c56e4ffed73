"""Prevents two running jobs from saving to the same directory.

A job's ranks hold a shared lock on a file that contains the job's label.
"""

from __future__ import annotations

import atexit
import contextlib
import os
import secrets
import socket
from pathlib import Path
from typing import BinaryIO

from seamark._base.environment import JOB
from seamark._base.exceptions import RestartAbort
from seamark._checkpoint_files.files import lock, make_directory
from seamark._checkpoint_files.places import place_for_saving, places

NAME = "job"

_locked: dict[str, BinaryIO] = {}


class WrongDirectory(RestartAbort):
    """Aborts the job because its checkpoint directory can't be used.

    For example, its checkpoints would be mixed with another run's, or be spread over several directories.
    """


def new_job_label() -> str:
    """Returns a unique, human-readable label for this launch of the job, which conflicting jobs show in errors."""
    return f"{os.environ.get(JOB, 'without a name')} (on {socket.gethostname()}, id {secrets.token_hex(4)})"


def lock_directory(directory: str, job: str, *, is_checked: bool) -> None:
    """Locks a checkpoint directory for ``job`` until `unlock_all`.

    Nothing is checked if the directory is not writable or does not support locks.

    Raises:
        WrongDirectory: ``is_checked`` is set, and a running job with a different label holds the lock.
    """
    if not directory or os.path.abspath(directory) in _locked:
        return
    with contextlib.suppress(OSError), contextlib.ExitStack() as unless_locked:
        make_directory(Path(directory))
        descriptor = os.open(place_for_saving(Path(directory)) / NAME, os.O_RDWR | os.O_CREAT | os.O_NOFOLLOW, 0o666)
        file = unless_locked.enter_context(os.fdopen(descriptor, "r+b", buffering=0))
        is_held = is_checked and lock(descriptor) == "held"
        content = file.read()
        owner = content.decode(errors="replace").strip()
        if is_held and owner != job:
            raise WrongDirectory(
                f"the running job {owner} saves its checkpoints in {directory}: end that job, or name another directory"
            )
        if owner != job:
            os.pwrite(descriptor, job.encode(errors="replace").ljust(len(content)), 0)
        lock(descriptor, shared=True)
        _locked[os.path.abspath(directory)] = file
        unless_locked.pop_all()


def last_job(directory: Path) -> str | None:
    """Returns the label of the job that last locked ``directory``, or None if unknown."""
    with contextlib.suppress(OSError):
        for place in places(directory):
            return (place / NAME).read_text("utf-8", errors="replace").strip() or None
    return None


# The script's threads have ended by then, and so have its saves.
@atexit.register
def unlock_all() -> None:
    """Releases this process's locks on checkpoint directories."""
    while _locked:
        _locked.popitem()[1].close()


# A fork shares the locks, and a loader's worker outlives a killed rank. Closing its copies leaves the rank's in force.
os.register_at_fork(after_in_child=unlock_all)
