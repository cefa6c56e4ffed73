"""Applies the rules of ``room`` to a checkpoint directory, and tells the user when checkpoints give way."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable
from pathlib import Path

from seamark._base.disk_space import NO_ROOM, free_bytes
from seamark._base.script_files import largest_checkpoint, sizes_on_disk_of
from seamark._base.shown_paths import shown_path
from seamark._checkpoint_files.marks import CheckpointError
from seamark._storage.disk.reader import newest_step
from seamark._storage.disk.room import DiskSpace, Removal, has_plenty, plan_checkpoint, removal_for_script
from seamark._storage.disk.state_directory import StateDirectory, parts_of_step
from seamark._worker.connection.notices import report_found, tell_user

SHORT_OF_ROOM: set[str] = set()
"""The directories in which this process's latest checkpoint may need the room of the script's next save."""


def write_within_room(
    directory: StateDirectory, step: int, size: int, complete: int | None, write: Callable[[], None]
) -> None:
    """Calls ``write``, and removes the checkpoints that don't fit beside the new one and the script's next save.

    Args:
        directory: the checkpoint directory.
        step, size: the step that ``write`` saves, and the bytes that all ranks write for it to this disk.
        complete: the newest step that is known to have all its parts.

    Raises:
        CheckpointError: the write has failed, or would take the room of the script's next save.
    """
    if directory.has_manifests:
        write()
        return
    kept = _prepare(directory, step, size, complete)
    try:
        write()
    except CheckpointError as error:
        # The free space of a disk does not show a quota.
        is_full = getattr(error.__cause__, "errno", None) in NO_ROOM
        if not is_full:
            raise
        had_anchor = _remove_anchor(directory)
        if not (_remove_all_older(directory, _newest_before(directory, step, complete)) or had_anchor):
            raise
        write()
    # Of a sharded checkpoint, the rank that finishes last removes the one that it replaces.
    if kept < directory.kept and newest_step(directory) == step:
        older = sorted(_measure(directory, step).older)
        _remove(directory, Removal(older[: max(0, len(older) + 1 - kept)]), step)


def rotate(directory: StateDirectory, step: int) -> None:
    """Removes the checkpoints that the complete one of ``step`` supersedes, unless their writers do that."""
    directory.drop_superseded()
    if directory.has_manifests or not (begun := directory.begun_steps()):
        return
    divided = directory.divided_steps()
    older = sorted(each for each in begun.union(*map(directory.steps, directory.parts())) if each < step)
    complete = [each for each in older if each in divided or parts_of_step(directory, each)]
    for each in set(older).difference(complete[::-1][: directory.kept - 1], directory.pinned()):
        directory.drop_step(each)


def make_room_for_script(directory: StateDirectory, path: str, *, has_failed: bool) -> bool:
    """Removes the checkpoints that stand in the way of the script's save, and returns whether there were any.

    Args:
        directory: a directory on the disk of ``path``.
        path: the file that the script writes.
        has_failed: whether that save has just failed for lack of room, so that neither its size nor the free space is
            known.
    """
    place, newest = str(directory.path), newest_step(directory)
    had_anchor = _remove_anchor(directory)
    if has_failed and (_remove_all_older(directory, newest) or had_anchor):
        return True
    # The save begins by truncating the file.
    free = (0 if has_failed else free_bytes(place)) + sum(sizes_on_disk_of(place, [path]))
    script = largest_checkpoint(place, without=path if has_failed else "")
    removal = removal_for_script(_measure(directory, newest)._replace(free=free, script=script), script)
    _remove(directory, removal, newest)
    if removal.older:
        _tell_of_removal(directory)
    return bool(removal.older) or removal.newest or had_anchor


def _prepare(directory: StateDirectory, step: int, size: int, complete: int | None) -> int:
    """Makes room for a checkpoint, and returns how many to keep with it."""
    place = str(directory.path)
    free, script = free_bytes(place), largest_checkpoint(place)
    SHORT_OF_ROOM.discard(place)
    if has_plenty(free, size, script):
        return directory.kept
    SHORT_OF_ROOM.add(place)
    if _remove_anchor(directory):
        free = free_bytes(place)
    # Other ranks may have begun to write this step.
    begun = (path for files in (".pt*", "_*/rank-*") for path in Path(place).glob(f"**/step_{step:08d}{files}"))
    free += sum(sizes_on_disk_of(place, map(str, begun)))
    newest = _newest_before(directory, step, complete)
    plan = plan_checkpoint(_measure(directory, newest)._replace(free=free, script=script), size, directory.kept)
    _remove(directory, plan.removal, newest)
    if not plan.kept:
        raise CheckpointError(
            f"the disk of {shown_path(place)} has no space for a checkpoint beside the script's own files. Free "
            "some space, or put the checkpoint directory on another disk"
        )
    if plan.kept < directory.kept:
        tell_user(
            f"the disk of {shown_path(place)} is nearly full, so Seamark keeps {plan.kept} of its checkpoints "
            f"instead of {directory.kept}, to leave room for the script's own files"
        )
    return plan.kept


def _newest_before(directory: StateDirectory, step: int, complete: int | None) -> int | None:
    newest = newest_step(directory) if complete is None else complete
    return newest if newest is not None and newest < step else None


def _measure(directory: StateDirectory, newest: int | None) -> DiskSpace:
    """Returns the sizes of the checkpoints up to ``newest``, the newest complete step."""
    if newest is None:
        return DiskSpace()
    sizes, pinned = Counter[int](), directory.pinned()
    for file in directory.files():
        sizes[file.step] += file.size
    older = {step: size for step, size in sizes.items() if step < newest and step not in pinned}
    # Hosts with disks of their own would be left with parts of a step that nobody can complete.
    is_fixed = newest in pinned or newest != newest_step(directory)
    return DiskSpace(older=older, newest=sizes[newest], is_newest_fixed=is_fixed)


def _remove_anchor(directory: StateDirectory) -> bool:
    """Removes the anchor, which gives way before any checkpoint, and returns whether there was one."""
    exists = Path(directory.of_anchors).exists()
    if exists:
        directory.drop_anchors()
    return exists


def _remove_all_older(directory: StateDirectory, newest: int | None) -> bool:
    """Removes the checkpoints before ``newest``, and returns whether any of them is gone."""
    older = _measure(directory, newest).older
    _remove(directory, Removal(sorted(older)), newest)
    if has_removed := _measure(directory, newest).older != older:
        _tell_of_removal(directory)
    return has_removed


def _remove(directory: StateDirectory, removal: Removal, newest: int | None) -> None:
    for step in [*removal.older, newest] if removal.newest and newest is not None else removal.older:
        directory.drop_snapshots(step)
        directory.drop_step(step)
    if removal.newest:
        report_found(directory.path, newest_step(directory))
        tell_user(
            f"the disk of {shown_path(str(directory.path))} is full, so Seamark has removed its last checkpoint. "
            "Until it has written another, a later job may have to resume from the script's own checkpoint"
        )


def _tell_of_removal(directory: StateDirectory) -> None:
    tell_user(f"the disk of {shown_path(str(directory.path))} is nearly full, so Seamark keeps fewer checkpoints")
