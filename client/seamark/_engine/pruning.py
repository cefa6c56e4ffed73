"""Deletes all but some checkpoints of a training that has ended. It does not import torch, which would take seconds."""

from __future__ import annotations

import shutil
from collections.abc import Collection, Sequence
from pathlib import Path

from seamark._checkpoint_files import files, saving
from seamark._objects import saves
from seamark._objects.archive import Archive
from seamark._objects.locations import any_store, store_at
from seamark._storage.disk import snapshot_files
from seamark._storage.disk.snapshot_files import REGULAR


def keep_only(location: str, steps: Sequence[int]) -> None:
    """Deletes the checkpoints in a directory, except for those of ``steps``, the pinned and the abandoned ones.

    Raises an OSError if that fails.
    """
    store = any_store(location)
    # Such a cache deletes at once, while the final checkpoint may still wait in it.
    if store.has_write_back_cache:
        return
    found = store.listing()
    kept = {*saves.pinned_steps(found.objects), *steps}
    if kept or any(name.startswith(saves.ABANDONED) for name in found.folders):
        drop_others(location, kept, steps)
    elif store_at(location):
        store.delete_folder()
    else:
        shutil.rmtree(location, ignore_errors=True)


def drop_others(location: str, kept: Collection[int], steps: Sequence[int]) -> None:
    """Deletes the anchor, the checkpoints that are not ``kept``, and the emergency checkpoints before ``steps``."""
    if store := store_at(location):
        store.delete_folder(saves.ANCHORS)
        archive = Archive(store)
        archive.delete([each for each in {*archive.published(), *archive.begun()} if each.step not in kept])
        return
    place = Path(location)
    shutil.rmtree(place / saves.ANCHORS, ignore_errors=True)
    for part in (place, *place.glob("shard-*")):
        for step in files.steps(files.names_in(part), ".done").difference(kept):
            saving.remove(part, step)
    for folder, step in snapshot_files.folders_in(place).items():
        is_kept = step in kept if folder.name.startswith(REGULAR) else any(step >= each for each in steps)
        if not is_kept and not folder.is_symlink():
            snapshot_files.remove_folder(folder)
