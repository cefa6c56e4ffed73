"""Writes the checkpoint that stays when a run has finished. ``pruning`` deletes the others."""

from __future__ import annotations

import os
from typing import TYPE_CHECKING

from seamark._base.aborts import BucketAbort
from seamark._base.job_settings import PLAIN_CHECKPOINTS
from seamark._checkpoint_files.job_lock import WrongDirectory
from seamark._engine.pruning import drop_others
from seamark._objects.store import text_of
from seamark._state.schema import PackedState
from seamark._storage.disk.disk_storage import write_postponed as write_postponed
from seamark._storage.disk.final_storage import FinalStorage
from seamark._storage.disk.formats import Destination
from seamark._storage.disk.object_directory import open_directory
from seamark._storage.disk.reader import newest_step
from seamark._storage.memory.budget import NEGLIGIBLE, MemoryBudget
from seamark._torch.group import gather, on_all_ranks, own_rank
from seamark._worker.host.host_memory import HostMemory

if TYPE_CHECKING:
    from seamark._engine.resumable_run import ResumableRun

_writes: dict[int, list[FinalStorage]] = {}
"""The final checkpoints that a process has begun, by its id."""


def begin_final_write(location: str, run: ResumableRun, step: int, state: PackedState, *, may_overlap: bool) -> str:
    """Starts a checkpoint in a directory from which no job resumes. Returns an error, or an empty string. Collective.

    With ``may_overlap`` and room in the budget of the snapshots, a copy of the state is written in the background.
    `wait_for_final_writes` has the result in either case.
    """
    directory, error = open_directory(location, 1), ""
    try:
        directory.lock(run.training.job, is_checked=False, is_new=own_rank() == 0)
    except (WrongDirectory, BucketAbort) as problem:
        error = text_of(problem)
    if error := next(filter(None, gather(error)), ""):
        return error
    room = _unused_budget(run.training.memory) if on_all_ranks(may_overlap) else 0
    storage = FinalStorage(directory, run.call, run.shards, room)
    storage.destination = Destination(directory.has_manifests, wants_plain=PLAIN_CHECKPOINTS.read(), is_final=True)
    _writes.setdefault(os.getpid(), []).append(storage)
    with run.call.saving():
        storage.begin_write(step, state)
    return ""


def _unused_budget(memory: HostMemory | None) -> int:
    if memory is None:
        return NEGLIGIBLE
    budget = MemoryBudget(memory)
    most = budget.concession.most
    allowed = budget.available() if most is None else min(most, budget.available())
    return max(NEGLIGIBLE, allowed - memory.used_bytes())


def wait_for_final_writes() -> str:
    """Waits until this rank's parts of final checkpoints are durable. Returns the first error, or an empty string."""
    errors = [storage.result() for storage in _writes.get(os.getpid(), ())]
    return next(filter(None, errors), "")


def drop_if_newest(location: str, step: int) -> None:
    """Deletes all checkpoints in a directory if the newest is of ``step``. The other files stay."""
    if newest_step(open_directory(location)) == step:
        drop_others(location, (), ())
