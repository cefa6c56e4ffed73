"""Writes the checkpoint that stays when a run has finished, and deletes those that only served to resume it."""

from __future__ import annotations

from collections.abc import Sequence

from seamark._base.aborts import BucketAbort
from seamark._base.job_settings import PLAIN_CHECKPOINTS
from seamark._checkpoint_files.job_lock import WrongDirectory
from seamark._objects.archive import Archive
from seamark._objects.store import text_of
from seamark._state.schema import PackedState, Shard
from seamark._storage.disk.disk_storage import DiskStorage
from seamark._storage.disk.disk_storage import write_postponed as write_postponed
from seamark._storage.disk.formats import Destination
from seamark._storage.disk.object_directory import open_directory
from seamark._storage.disk.reader import newest_step
from seamark._storage.disk.state_directory import StateDirectory
from seamark._torch.group import gather, own_rank
from seamark._worker.calls.call import Call


def write_apart(location: str, job: str, call: Call, shards: Sequence[Shard], step: int, state: PackedState) -> str:
    """Writes a checkpoint to a directory from which no job resumes. Returns an error, or an empty string.

    Call it on all ranks.
    """
    directory, error = open_directory(location, 1), ""
    try:
        directory.lock(job, is_checked=False, is_new=own_rank() == 0)
    except (WrongDirectory, BucketAbort) as problem:
        error = text_of(problem)
    if error := next(filter(None, gather(error)), ""):
        return error
    storage = DiskStorage(directory, call, shards, None)
    storage.reports = False
    storage.destination = Destination(directory.has_manifests, wants_plain=PLAIN_CHECKPOINTS.read(), is_final=True)
    with call.saving():
        return storage.write(step, state)


def keep_only(location: str, steps: Sequence[int]) -> None:
    """Deletes the checkpoints in a directory, except for the pinned ones and those of ``steps``.

    Raises an OSError if that fails.
    """
    directory = open_directory(location)
    kept = {*directory.pinned(), *steps}
    # Such a cache deletes at once, while the final checkpoint may still wait in it.
    if directory.store.has_write_back_cache:
        return
    if not kept:
        directory.store.delete_folder() if directory.has_manifests else directory.remove()
    else:
        _drop_others(directory, kept, steps)


def drop_if_newest(location: str, step: int) -> None:
    """Deletes all checkpoints in a directory if the newest is of ``step``. The other files stay."""
    directory = open_directory(location)
    if newest_step(directory) == step:
        _drop_others(directory, set(), ())


def _drop_others(directory: StateDirectory, kept: set[int], steps: Sequence[int]) -> None:
    directory.drop_anchors()
    if directory.has_manifests:
        archive = Archive(directory.store)
        archive.delete([each for each in {*archive.published(), *archive.begun()} if each.step not in kept])
    else:
        for other in directory.begun_steps().union(*map(directory.steps, directory.parts())) - kept:
            directory.drop_step(other)
        directory.drop_snapshots(min(steps) - 1 if steps else max(directory.snapshot_steps(), default=0))
