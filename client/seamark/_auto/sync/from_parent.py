"""Gives a run with ``--resume-from`` the stored outputs of its parent that this machine lacks."""

from __future__ import annotations

import os

from seamark._auto.sync import saved_states
from seamark._auto.sync.arrival import is_allowed, own_place
from seamark._auto.sync.lists import Moment, Shelf
from seamark._auto.sync.unpacking import Unpacker
from seamark._base.shell import seamark_command
from seamark._base.shown_paths import shown_path
from seamark._checkpoint_files.saving import writing
from seamark._objects.chunks import DamagedObject
from seamark._worker.connection.notices import log_only, some, tell_user


def restore_outputs_of(parent: str, moment: Moment, working: str) -> list[str]:
    """Restores below ``working`` the outputs that the run in ``parent`` had at ``moment``.

    Returns the files that were written, as lists of outputs name them. Raises an OSError if a store or a disk fails.
    """
    (host, hosts), written, missing = own_place(os.environ), list[str](), list[str]()
    with writing():
        for other, name in saved_states.stored_lists(parent, moment).items():
            if name is None or other % hosts != host:
                continue
            try:
                entries = (shelf := Shelf(parent, other)).read(name).entries
            except DamagedObject as error:
                tell_user(f"{error}, and is not used")
                continue
            absent = {path: each for path, each in entries.items() if not os.path.lexists(os.path.join(working, path))}
            wanted = {
                path.removeprefix("./"): each
                for path, each in absent.items()
                if path.startswith("./") and is_allowed(path, each)
            }
            outcomes = Unpacker(shelf, working).unpack(wanted)
            files = [path.removeprefix("./") for path, each in absent.items() if each.kind == "file"]
            written += [f"./{path}" for path in files if outcomes.get(path) == "written"]
            missing += [path for path in files if outcomes.get(path) != "written"]
    if written:
        log_only(f"restored {len(written):,} of the parent's files in {working}")
    if missing:
        download = seamark_command("checkpoints download", shown_path(parent))
        tell_user(
            f"these files of the parent are not restored: {some(missing, ', ')}. To get them, run {download} DIRECTORY"
        )
    return written
