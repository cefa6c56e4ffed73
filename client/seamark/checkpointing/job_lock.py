"""Keeps two running jobs from saving in one directory. The ranks of a job share a lock on a file that names it."""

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
from seamark.checkpointing.files import lock, make_directory
from seamark.checkpointing.places import place_for_saving, places

NAME = "job"

_locked: dict[str, BinaryIO] = {}


class WrongDirectory(RestartAbort):
    """Ends the job. Its saved steps would be mixed with those of another training, or be spread over directories."""


def new_job_label() -> str:
    """Describes this run of the job to the user of another one. No other run has the same label."""
    return f"{os.environ.get(JOB, 'without a name')} (on {socket.gethostname()}, id {secrets.token_hex(4)})"


def lock_directory(directory: str, job: str, *, is_checked: bool) -> None:
    """Holds the lock until `unlock_all`. Where the directory can't be written, or has no locks, nothing is checked.

    Raises:
        WrongDirectory: it is checked, and a running job with another label has the lock.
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
                f"the running job {owner} saves its training in {directory}: end that job, or name another directory"
            )
        if owner != job:
            os.pwrite(descriptor, job.encode(errors="replace").ljust(len(content)), 0)
        lock(descriptor, shared=True)
        _locked[os.path.abspath(directory)] = file
        unless_locked.pop_all()


def last_job(directory: Path) -> str | None:
    """The label of the job that has locked it last; None if that is not known."""
    with contextlib.suppress(OSError):
        for place in places(directory):
            return (place / NAME).read_text("utf-8", errors="replace").strip() or None
    return None


# The script's threads have ended by then, and so have its saves.
@atexit.register
def unlock_all() -> None:
    """Lets other jobs use the directories of this process."""
    while _locked:
        _locked.popitem()[1].close()
