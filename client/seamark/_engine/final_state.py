"""Writes the checkpoint that stays when a run has finished. ``pruning`` deletes the others."""

from __future__ import annotations

from collections.abc import Sequence

from seamark._base.aborts import BucketAbort
from seamark._base.job_settings import PLAIN_CHECKPOINTS
from seamark._checkpoint_files.job_lock import WrongDirectory
from seamark._engine.pruning import drop_others
from seamark._objects.store import text_of
from seamark._state.schema import PackedState, Shard
from seamark._storage.disk.disk_storage import DiskStorage
from seamark._storage.disk.disk_storage import write_postponed as write_postponed
from seamark._storage.disk.formats import Destination
from seamark._storage.disk.object_directory import open_directory
from seamark._storage.disk.reader import newest_step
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


def drop_if_newest(location: str, step: int) -> None:
    """Deletes all checkpoints in a directory if the newest is of ``step``. The other files stay."""
    if newest_step(open_directory(location)) == step:
        drop_others(location, (), ())
