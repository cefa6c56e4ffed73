"""Frees the room that the script's own save needs, at the cost of Seamark's checkpoints on the same disk."""

from __future__ import annotations

import contextlib
from collections.abc import Iterable

from seamark._base.disk_space import free_bytes
from seamark._base.script_files import largest_checkpoint, sizes_on_disk_of
from seamark._base.urls import is_url
from seamark._checkpoint_files.saving import writing
from seamark._storage.disk.disk_storage import wait_for_writes
from seamark._storage.disk.giving_way import SHORT_OF_ROOM, make_room_for_script
from seamark._storage.disk.object_directory import open_directory


def give_way(places: Iterable[str], path: str, *, has_failed: bool) -> bool:
    """Makes room for the script's file ``path``, and returns whether there is more than before.

    Args:
        places: the checkpoint directories of the run.
        path: the file that the script is about to write.
        has_failed: whether that write has just failed for lack of room.
    """
    if not (has_failed or SHORT_OF_ROOM or free_bytes(path) < largest_checkpoint(path)):
        return False
    has_more = False
    with contextlib.suppress(OSError), writing():
        for place in (place for place in places if not is_url(place) and sizes_on_disk_of(path, [place])):
            if not (directory := open_directory(place)).has_manifests:
                # A checkpoint that is being written takes room until it has replaced the one before it.
                has_waited = wait_for_writes()
                has_more |= (has_waited and has_failed) or make_room_for_script(directory, path, has_failed=has_failed)
    return has_more
