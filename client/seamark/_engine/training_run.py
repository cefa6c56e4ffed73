"""What happens between two steps of a training: snapshots, writes to the disk, and the stop at SIGTERM.

The loops of ``seamark.track`` use it, and so do the hooks in the loops of frameworks.
"""

from __future__ import annotations

import contextlib
import logging
import sys
import threading
from collections.abc import Callable, Iterator, Sequence
from typing import Any

import torch

from seamark._base.exceptions import RestartAbort
from seamark._engine.bad_steps.guard import StepGuard
from seamark._engine.snapshots import Snapshots
from seamark._engine.trainings import OpenTraining
from seamark._state.layout import similar_rank
from seamark._state.random_numbers import get_random_numbers
from seamark._state.resharding import Indivisible
from seamark._state.schema import KEYS, Shard, entries, metadata
from seamark._state.tracked_state import TrackedState
from seamark._storage.disk.disk_storage import Saves
from seamark._storage.disk.reader import StateReader
from seamark._storage.memory.index import Found
from seamark._storage.memory.retention import Vote
from seamark._torch import gpu
from seamark._torch.group import gather, on_all_ranks, own_rank, world_size
from seamark._worker.call import Call
from seamark._worker.notices import abort_job, tell_user
from seamark._worker.preemption import EXIT_CODE, end_at_sigterm, preempted
from seamark._worker.running_calls import watched

log = logging.getLogger("seamark.track")


class Stepping:
    """The steps of one training, in one attempt. All ranks make it, and call its methods, together.

    Args:
        call: the agent learns of the steps through it.
        training: has the directory and the memory.
        objects: the state.
        beside: returns what else belongs to the packed state, such as the position in the data.
        save_every, max_overhead, bad_steps: as in `seamark.track`.

    Attributes:
        step: the number of steps that are done.
        first_step: the one with which this attempt began.
        found: the newest saved state, which is not loaded yet; None if there is none.
    """

    def __init__(
        self,
        call: Call,
        training: OpenTraining,
        objects: TrackedState,
        beside: Callable[[], dict[str, Any]],
        save_every: float,
        max_overhead: float | None,
        bad_steps: str | None = None,
    ) -> None:
        self._call, self._training, self._objects, self._beside = call, training, objects, beside
        call.training = training.number
        shards, finished = zip(*gather((objects.state.shard, training.noted_steps())), strict=True)
        training.begin()
        call.stamp("state_agreed")
        # Starting a thread takes locks of Python's own, which the interrupt of a restart would leave locked.
        with call.fence.atomic():
            self._saves = Saves(training.directory, save_every, shards, training.memory) if training.directory else None
        self.guard = StepGuard(objects.state, training.memory, shards, bad_steps)
        self.guard.agree()
        self.snapshots = Snapshots(training.memory, call, shards, max_overhead, self.guard, self._saves)
        self.found = found = self.snapshots.restore(objects.packed)
        if found is None and self._saves:
            if own_rank() == 0:
                self._saves.saved.report_newest()
            self.found = found = read_disk(training.directory, shards, objects)
        # A new host has no note of finished steps.
        self._finished = min(filter(None, finished), default=0)
        self.begin_at(found.step if found else 0, found.source if found else "new")
        self.is_in_step = self._exits = self._has_hooks = False
        self._updates_before = 0

    def begin_at(self, step: int, source: str) -> None:
        """Counts on from this step. ``source`` is as in ``CallWrapper.state_source``."""
        self.step = self.first_step = step
        self._secured = step
        """The last step that needs no further snapshot."""
        self._call.state_source = source
        self._call.repeated_steps = max(0, self._finished - step) if self._finished else -1

    @contextlib.contextmanager
    def running(self) -> Iterator[None]:
        """Around a loop. Its end may be a ``break`` or an exception, so nothing there may wait for other ranks."""
        with explained(), watched(self._call):
            self._objects.begin_loop()
            self._training.mark(self.step, has_ended=False)
            _has_got_sigterm()
            yield

    def leave(self) -> None:
        """After the outermost loop, SIGTERM ends the process at once again."""
        if not self._exits:
            end_at_sigterm()

    def before_step(self) -> None:
        """Takes a snapshot. If a rank has got SIGTERM, all ranks save, and that one ends."""
        if self.step != self._secured:
            self._take_snapshot()
        self.guard.before_step(self.step)
        self.is_in_step, self._updates_before = True, self._objects.state.optimizer_steps

    def after_step(self) -> None:
        """Counts the step, and tells the agent."""
        self.close_step()
        self._training.note_finished(self.step)
        self._call.finished(self.step)

    def close_step(self) -> None:
        """Counts the step that has begun, also one that a ``break`` has left."""
        if self.is_in_step:
            self.is_in_step = False
            self.step += 1
            self.guard.after_step()
            self._objects.gradients.after_step()

    def agree_on_end(self) -> bool:
        """Checks that the loop has ended on all ranks. Returns whether one of them has got SIGTERM."""
        self._last_vote()
        self.snapshots.take(self.step, lambda: None, Vote(loop_ends=True, leaves=_has_got_sigterm()))
        leaves = self._last_vote().leaves
        self.check()
        self._objects.before_snapshot()
        return bool(leaves)

    def check(self) -> None:
        """Goes back or ends the job if the state is bad. Call it before the state is saved or handed to the script."""
        # Lightning saves before its step is counted, and may do so while it adds up gradients.
        has_updated = self.is_in_step and self._objects.state.optimizer_steps != self._updates_before
        self.snapshots.check(self.step + has_updated)

    def save_now(self) -> str:
        """Writes the state to the disk. Says what has become of it."""
        if self._saves is None:
            return "the state is on no disk, because the training has no directory"
        with self._call.saving():
            error = self._saves.save_now(self.step, self._packed())
        if error and own_rank() == 0:
            tell_user(f"step {self.step} is not saved, so a later run would go on from an earlier one: {error}")
        return "the state is not saved" if error else "the state is saved"

    def stop(self) -> None:
        """Keeps this step in memory and on the disk. A rank that has got SIGTERM ends; the others go on."""
        self.snapshots.secure(self.step, self._packed)
        self._secured = self.step
        outcome = self.save_now()
        # If an earlier write to the disk had the last free slot, there is room now.
        self.snapshots.secure(self.step, self._packed)
        if _has_got_sigterm():
            log.warning("step %d: %s, and this process ends, because it got SIGTERM", self.step, outcome)
            self._exits = True
            sys.exit(EXIT_CODE)

    def _take_snapshot(self) -> None:
        self._objects.before_snapshot()
        vote, accumulates = self._last_vote(), not self._objects.gradients.has_updated
        if vote.leaves and on_all_ranks(not self._objects.gradients.are_hidden):
            self.check()
            self.stop()
            return
        if vote.disk_is_due and not self.snapshots.has_room and on_all_ranks(not accumulates):
            self.check()
            self.save_now()
        own = Vote(accumulates=accumulates, leaves=_has_got_sigterm())
        self.snapshots.take(self.step, self._capture, own, self._stable_addresses)

    def _stable_addresses(self) -> set[int]:
        """Lets the optimizers wait for the copy of these tensors. The script may start CUDA only after ``track``."""
        if gpu.is_used() and not self._has_hooks:
            self._has_hooks = True
            # torch.compile must not look into a hook that waits for the GPU.
            wait = torch._disable_dynamo(lambda *_, snapshots=self.snapshots: snapshots.before_update())
            for _, optimizer in self._objects.state.optimizers():
                optimizer.register_step_pre_hook(wait)
        return self._objects.state.stable_addresses()

    def _last_vote(self) -> Vote:
        vote = self.snapshots.last_vote()
        if 0 < vote.loop_ends < world_size():
            raise RestartAbort(
                f"the loop has ended on {vote.loop_ends} of {world_size()} ranks, and the others make a further step: "
                "give all ranks the same number of batches, as a DistributedSampler does"
            )
        return vote

    def _capture(self) -> dict[str, Any] | None:
        return None if self._objects.gradients.are_hidden else self._packed()

    def _packed(self) -> dict[str, Any]:
        generators = own_rank(), world_size(), get_random_numbers()
        return self._objects.packed() | self._beside() | entries(generators=generators)


def _has_got_sigterm() -> bool:
    """From the first call on, SIGTERM does not end the process. Only the main thread can handle signals."""
    return threading.current_thread() is threading.main_thread() and preempted()


@contextlib.contextmanager
def explained() -> Iterator[None]:
    """Without a wrapper, Python would end silently at a RestartAbort, and the job would be restarted."""
    try:
        yield
    except Indivisible as error:
        abort_job(str(error))
        raise RestartAbort(str(error)) from None
    except RestartAbort as abort:
        abort_job(abort.reason)
        raise


def read_disk(directory: str, shards: Sequence[Shard], objects: TrackedState) -> Found | None:
    """This rank's state in the newest checkpoint. All ranks call this together."""
    found = StateReader(directory, list(shards)).read_newest(objects.packed)
    if found is None:
        return None
    step, state = found
    if not isinstance(state, dict) or "parts" not in metadata(state):
        raise RestartAbort(
            f"{directory} has a checkpoint of step {step} that track() has not written: give track() a directory of "
            "its own"
        )
    by_rank = state.pop(KEYS["by_rank"], {})
    return Found(step, state | (by_rank and by_rank[similar_rank(own_rank(), sorted(by_rank))]), "disk")
