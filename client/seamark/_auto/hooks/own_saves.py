"""Lets Seamark's checkpoints give way when the script saves one of its own to the same disk."""

from __future__ import annotations

import os
from collections.abc import Callable

from seamark._auto.run.script_run import ScriptRun
from seamark._base.disk_space import is_out_of_room
from seamark._base.shown_paths import shown_path
from seamark._worker.connection.notices import tell_user

RETRIES = 3
"""A save is repeated after Seamark's own write has ended, after the older checkpoints are gone, and after the last."""


def save_with_room[T](run: ScriptRun, path: str, save: Callable[[], T]) -> T:
    """Calls ``save``, which writes the file ``path`` from its start, and repeats it whenever that has made room."""
    make_room(run, path)
    retries = RETRIES
    while True:
        try:
            return save()
        except Exception:
            # torch and safetensors don't report the errno.
            if not is_out_of_room(directory := os.path.dirname(path)):
                raise
            if not retries or not make_room(run, path, has_failed=True):
                tell_user(
                    f"the script can't save to {shown_path(directory)}, because that disk is full: free some space"
                )
                raise
            retries -= 1


def make_room(run: ScriptRun, path: str, *, has_failed: bool = False) -> bool:
    """Removes Seamark's checkpoints if the script needs their room for ``path``. Returns whether it has removed any."""
    if not run.trainings:
        return False
    # Imported only here: the file hooks are installed before the script imports torch.
    from seamark._engine.script_saves import give_way

    places = [*run.ending.final_directories, *(run.record.absolute(each.directory) for each in run.trainings)]
    return give_way(places, path, has_failed=has_failed)
