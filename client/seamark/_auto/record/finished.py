"""Marks the directory of a finished run that stays, and chooses the directory of the run after it.

The next run of a command gets ``NAME.2``, and so on. The file ``finished.json`` is a stored format.
"""

from __future__ import annotations

import contextlib
import json
import os
import re
import time
from collections.abc import Mapping

from seamark._auto.record.events import Event, Note, TrainingStarted, only
from seamark._base.environment import CHECKPOINT_DIR
from seamark._base.job_settings import KEEP_FINISHED
from seamark._base.urls import is_url
from seamark._objects.locations import any_store

MARKER = "finished.json"
ENDED_RUN = "all ranks have ended"
"""The name of the `Note` of a run that only waits for the success of its job."""


def has_ended(events: list[Event]) -> bool:
    """Whether all ranks of the run with these events have reached the end of the script, and have not trained since."""
    ends = [note.at for note in only(Note, events) if note.name == ENDED_RUN]
    return bool(ends) and all(each.at <= max(ends) for each in only(TrainingStarted, events))


def is_kept(environ: Mapping[str, str]) -> bool:
    """Whether a run with this environment stays when it has finished."""
    setting = KEEP_FINISHED.read(environ)
    return bool(environ.get(CHECKPOINT_DIR)) if setting is None else setting


def mark(directory: str) -> None:
    """Records that the run in ``directory`` has finished. Raises an OSError if that fails."""
    if not is_finished(directory):
        with contextlib.suppress(FileExistsError):
            any_store(directory).put(MARKER, json.dumps({"format": 1, "at": time.time()}).encode(), only_new=True)


def is_finished(directory: str) -> bool:
    """Whether ``directory`` has a finished run. Raises an OSError if a bucket fails."""
    return (
        MARKER in any_store(directory).listing().objects
        if is_url(directory)
        else os.path.exists(f"{directory}/{MARKER}")
    )


def exists(directory: str) -> bool:
    """Whether a run's directory exists. Some stores still list the folders of objects that were deleted."""
    return bool(any_store(directory).listing().objects) if is_url(directory) else os.path.isdir(directory)


def numbered(name: str) -> dict[int, str]:
    """Returns the existing directories of the runs that are called ``name``, by their numbers."""
    parent, base = os.path.split(name)
    # The first save explains a directory that can't be used.
    is_listable = os.path.isdir(parent or ".") and os.access(parent or ".", os.R_OK)
    folders = any_store(parent or ".").listing().folders if is_url(name) or is_listable else []
    found = map(re.compile(rf"{re.escape(base)}(?:\.(\d+))?").fullmatch, folders)
    return dict(sorted((int(each[1] or 1), os.path.join(parent, each[0])) for each in found if each))


def current(name: str) -> str:
    """Returns the directory in which the run called ``name`` continues or begins, which is no finished run's."""
    if not (found := numbered(name)) or (1 in found and exists(name) and not is_finished(name)):
        return name
    return f"{name}.{max(found) + 1}" if is_finished(last := found[max(found)]) else last


def latest(name: str) -> str:
    """Returns the directory of the last finished run called ``name``, or an empty string."""
    return next(filter(is_finished, reversed(numbered(name).values())), "")
