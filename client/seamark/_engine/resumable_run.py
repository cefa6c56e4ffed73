"""`ResumableRun`, which chooses where a run resumes from, and has what its loop needs to check and save the state.

Its subclasses decide when to save: ``TrainingRun`` in the ranks' votes, and ``LiveRun`` at the commits of
``call.live``.
"""

from __future__ import annotations

import contextlib
import logging
import math
import os
import sys
import threading
import weakref
from collections.abc import Callable, Iterator, Sequence
from typing import Any, NamedTuple, NoReturn

from seamark._base.aborts import RunRefused
from seamark._base.environment import ADDRESS, ALONE, RESUME_STEP
from seamark._base.exceptions import RestartAbort, system_exit
from seamark._base.job_settings import (
    ACCEPT_DIFFERENCE,
    KEPT_SAVES,
    PLAIN_CHECKPOINTS,
    Overhead,
    check_settings,
)
from seamark._base.unknown_variables import unknown_variables
from seamark._engine.bad_steps.guard import StepGuard
from seamark._engine.save_schedule import EverySeconds, SaveSchedule, SinceSave
from seamark._engine.snapshots import Snapshots
from seamark._engine.step_clock import StepClock
from seamark._engine.trainings import OpenTraining
from seamark._objects.store import StoreError, abort_after
from seamark._state.loop_state import LoopState
from seamark._state.resharding import Indivisible
from seamark._state.schema import Metadata, Shard, metadata
from seamark._storage.disk.disk_storage import DiskStorage, wait_for_writes, write_postponed
from seamark._storage.disk.formats import Destination
from seamark._storage.disk.object_directory import open_directory
from seamark._storage.disk.reader import has_saved_state
from seamark._storage.disk.rollback import read_parent
from seamark._storage.interface import Found as Found
from seamark._storage.interface import Storage
from seamark._storage.memory.budget import Concession, give_way_after_kill
from seamark._storage.memory.index import SnapshotIndex
from seamark._storage.memory.memory_storage import MemoryStorage
from seamark._storage.prefetch.arrived import using_cache
from seamark._torch.group import gather, on_all_ranks, own_rank
from seamark._worker.activity.steps import STEPS
from seamark._worker.activity.updates import UPDATES
from seamark._worker.calls.call import Call
from seamark._worker.connection.notices import abort_job, report_training, tell_if_alone, tell_user
from seamark._worker.errors.hook_errors import contained
from seamark._worker.host.launched import rank_memory
from seamark._worker.stops.preemption import EXIT_CODE, defer_sigterm, end_at_sigterm

log = logging.getLogger("seamark")

SAVED = "the state is saved"
KEPT = "the state from before the resume is kept"


class Peers(NamedTuple):
    """Information that the ranks exchange at the start of an attempt.

    Attributes:
        shards: each rank's coordinates in the device mesh.
        finished: the steps that were done before the fault; 0 if that is not known.
        read: distributes the state from the ranks that still hold it; returns None if part of it is lost.
    """

    shards: Sequence[Shard]
    finished: int
    read: Callable[[], Found | None]


class ResumableRun:
    """Restores, snapshots and checkpoints one run during one attempt. Call its methods on all ranks.

    It holds no reference to the training state, so models are freed as soon as the script drops them.

    Args:
        call: reports progress to the agent.
        schedule: says when a periodic checkpoint is due; None if there are none.

    Attributes:
        training: the run's directory and host memory, available after `open`.
        step: the number of steps that are done.
        first_step: the step at which this attempt started.
        saved_step: the step of the latest checkpoint that has begun, or at which this attempt started.
        updates_before: ``UPDATES.count`` at the start of the latest step.
        shards: each rank's coordinates in the device mesh, available after `restore`.
        exits: whether this process is ending, because it got SIGTERM and has saved.
        prefers_plain: as in `Destination`.
        may_go_back: whether ``--resume-step`` applies. If a script has several runs, only the last is rolled back.
        parent, step_of_files: as in ``LoopRecord``.
        is_of_parent: whether `restore` has found the parent's state.
        has_snapshot_in_memory: the result of `look_for_snapshot`.
    """

    def __init__(self, call: Call, schedule: SaveSchedule | None) -> None:
        self.call = call
        self._schedule = schedule
        self.step = self.first_step = self.saved_step = self.updates_before = 0
        self.is_in_step = False
        self.exits = False
        self.may_go_back = True
        self.prefers_plain = True
        self.is_of_parent = False
        self.parent: tuple[str, int] | None = None
        self.step_of_files: int | None = None
        self._secured = 0
        """The latest step that needs no further snapshot."""
        self._newest_step = 0
        """The step of the newest state that `restore` has kept. After a fall, the run begins before it."""
        self._keeps_later_states = False
        """Whether the checkpoints after that state have to stay for now, because the resume may still be refused."""
        self.has_snapshot_in_memory = False
        self._disk: DiskStorage | None = None
        self._memory_storage: MemoryStorage | None = None
        self._snapshots: Snapshots | None = None

    @property
    def snapshots(self) -> Snapshots:
        """Takes the snapshots, from `restore` until the run releases the state."""
        assert self._snapshots is not None
        return self._snapshots

    @property
    def guard(self) -> StepGuard:
        """Checks the state. It is available as long as `snapshots`."""
        return self.snapshots.guard

    @property
    def _memory(self) -> MemoryStorage:
        assert self._memory_storage is not None
        return self._memory_storage

    # --- the sources of the state --------------------------------------------------------------------------

    def open(self, directory: str, entry: str) -> None:
        """Identifies this run within the job and opens its directory.

        ``entry`` names the function that the script called, for use in messages.
        """
        _check_variables()
        call = self.call
        # A new training frees the memory of those that have ended.
        write_postponed()
        give_way_after_kill(rank_memory())
        self.training = OpenTraining(call.next_place(), directory, after_restart=call.restarts > 0, call=entry)
        self._directory = (
            open_directory(self.training.directory, KEPT_SAVES.read()) if self.training.directory else None
        )
        call.begin_training(self.training.number)
        if own_rank() == 0:
            report_training(self._directory.path if self._directory else None)

    def look_for_snapshot(self) -> None:
        """Finds out whether the hosts' memory has a snapshot, without loading it.

        Adapters need this because they choose a checkpoint before creating the objects that `restore` needs.
        """
        if on_all_ranks(self.training.memory is not None) and self.training.memory:
            newest = SnapshotIndex(self.training.memory, outlives=True).newest(sys.maxsize)
            self.has_snapshot_in_memory = newest is not None

    def has_state(self) -> bool:
        """Returns whether the run has a snapshot, a checkpoint in its directory, or one of its parent."""
        if self.parent and self.parent[1]:
            return True
        with explained():
            return self.has_snapshot_in_memory or (self._directory is not None and has_saved_state(self._directory))

    def wait_for_earlier_saves(self) -> None:
        """Waits for the previous run's checkpoint writes, as its loop may have been left during a save.

        Call it before `meet`, which frees that run's memory.
        """
        if self.training.first_step is None:
            wait_for_writes()

    def meet(self, own: Any) -> list[Any]:
        """All-gathers one object per rank.

        Once it returns, all ranks have accepted the directory and the run starts.
        """
        told = gather(own)
        self.call.stamp("state_agreed")
        self.training.begin()
        return told

    def restore(
        self,
        state: LoopState,
        *,
        max_overhead: Overhead,
        bad_steps: str | None = None,
        peers: Peers | None = None,
        loaded_step: int = 0,
    ) -> Found | None:
        """Finds the state to resume from, trying other ranks, then host memory, then checkpoints.

        Args:
            state: the newly created objects. The caller loads the result into them once the script is ready.
            max_overhead, bad_steps: as in `seamark.track`.
            peers: given if ranks keep their objects across a failure. In that case `meet` was already called.
            loaded_step: the step of a checkpoint that a framework has loaded. Older states are ignored.
        """
        if peers is None:
            shards, noted = zip(*self.meet((state.state.shard, self.training.noted_steps())), strict=True)
            # A new host knows of no finished steps.
            peers = Peers(shards, min(filter(None, noted), default=0), read=lambda: None)
        storages = self._open_storages(peers.shards)
        if self._disk and RESUME_STEP in os.environ and self.may_go_back:
            is_meant = not self.training.number or self.has_state()
            self._disk.wanted_step = int(os.environ[RESUME_STEP]) if is_meant else None
        guard = StepGuard(state.state, self.training.memory, peers.shards, bad_steps)
        save_every = self._schedule.seconds if self._disk and isinstance(self._schedule, EverySeconds) else math.inf
        self._clock = clock = StepClock(max_overhead, self.training.memory, save_every)
        STEPS.is_observed = True
        self._pacing = pacing = clock.pacing
        own = weakref.proxy(self)
        self._snapshots = Snapshots(
            self.call, self._memory, self._disk, guard, clock, lambda: (own.step, own.is_in_step)
        )

        found = peers.read() or self._read_first(storages, state)
        with_files = self._go_back_to_files(state, loaded_step, found.step) if found else None
        newest = with_files or found
        self._newest_step = newest.step if newest else 0
        source_of_newest = newest.source if newest else ""
        found = self._choose_state(newest, state, loaded_step)
        if found is None and self.parent and self.parent[1]:
            found = read_parent(*self.parent, peers.shards, state.packed)
            self.is_of_parent = True
        if found and found.step < loaded_step:
            if self.is_of_parent or (self._disk and self._disk.has_gone_back):
                raise RunRefused(
                    f"--resume-{'from' if self.is_of_parent else 'step'}: the script has loaded its own checkpoint of "
                    f"step {loaded_step}, which is newer than the requested step. Move that checkpoint away"
                )
            found = None
        # Not earlier: a new rank on another host waits for its peer, and would join no collective before that.
        self.guard.agree()
        self.step = self.first_step = self.saved_step = self._secured = found.step if found else loaded_step
        self.call.state_source = found.source if found else "disk" if loaded_step else "new"
        self.call.restored_step = self.step
        self.call.stepped_at = self.training.stepped_at
        self.snapshots.failed_step = peers.finished
        self.snapshots.last_step = self.step
        saved = metadata(found.state) if found and isinstance(found.state, dict) else Metadata()
        # An emergency checkpoint has the newest snapshot, so more frequent periodic saves would not have helped.
        is_last_save = found is not None and found.is_emergency and not with_files
        source = "memory" if is_last_save else source_of_newest or self.call.state_source
        self._count_restart(saved.get("failures", ()), source)
        if "concession" in saved and not self.is_of_parent:
            with contextlib.suppress(OSError):
                self._memory.budget.resume(Concession(*saved["concession"]))
        if found:
            pacing.resume(None if self.is_of_parent else saved.get("pacing"))
            # A state from anywhere else has to become a snapshot again, and to reach another host.
            if on_all_ranks(found.source == "memory" and pacing.has_settled):
                self.snapshots.begin_without_snapshot()
        self.call.repeated_steps = max(0, peers.finished - self.step) if peers.finished else -1
        self._memory.map_slots_ahead(self.step)
        return found and found.with_own_metadata()

    def _read_first(self, storages: Sequence[Storage], state: LoopState) -> Found | None:
        with using_cache(self.training.memory):
            return next(filter(None, (storage.read(state.packed) for storage in storages)), None)

    def _choose_state(self, newest: Found | None, state: LoopState, loaded_step: int) -> Found | None:
        """Returns the state to resume from, given the run's newest one."""
        return newest

    def _count_restart(self, failures: tuple[Any, ...], source: str) -> None:
        self._clock.count_restart(failures, source)

    def _go_back_to_files(self, state: LoopState, oldest: int, newest: int) -> Found | None:
        """Returns an earlier checkpoint, if a host lacks the files of the state of step ``newest``."""
        if not self._disk or self.step_of_files is None or newest <= self.step_of_files:
            return None
        if self._disk.has_gone_back and not ACCEPT_DIFFERENCE.read():
            raise RunRefused(
                f"--resume-step: the stored files of step {newest} are incomplete or damaged. Choose another step, or "
                "add --accept-difference to resume without them"
            )
        if found := self._disk.read_earlier(state.packed, range(oldest, self.step_of_files + 1)):
            self._memory.drop_all()
            if own_rank() == 0:
                tell_user(f"the run resumes from step {found.step}, because a host lacks the files of step {newest}")
        return found

    def _open_storages(self, shards: Sequence[Shard]) -> list[Storage]:
        """Creates the storage backends and returns them in read order: memory first, then disk."""
        memory = self.training.memory
        self.shards = shards
        if self._directory is None:
            self._memory_storage = MemoryStorage(memory, self.call, shards, None)
            return [self._memory]
        self._disk = DiskStorage(self._directory, self.call, shards, memory)
        self._disk.destination = Destination(
            is_bucket=self._directory.has_manifests,
            is_shared=self.training.is_shared,
            wants_plain=PLAIN_CHECKPOINTS.read(),
            prefers_plain=self.prefers_plain,
        )
        self._memory_storage = MemoryStorage(memory, self.call, shards, self._disk.is_busy)
        return [self._memory, self._disk]

    @property
    def continues_earlier_run(self) -> bool:
        """Whether the restored state was saved by an earlier job. Valid right after `restore`."""
        return self.call.state_source == "disk" and self.training.first_step is None

    @property
    def repeats_bad_step(self) -> bool:
        """Whether the ranks rolled back to recompute a bad step. Valid right after `restore`."""
        return self.guard.has_case

    @property
    def has_left_out(self) -> bool:
        """Whether `restore` skipped an incomplete checkpoint."""
        return self._disk is not None and self._disk.has_left_out

    # --- the loop ------------------------------------------------------------------------------------------

    def begin_step(self) -> int:
        """Marks the start of a step. Call it once the training objects hold the state of `step`.

        Returns the next step before which it has work besides that.
        """
        if not self._keeps_later_states:
            self._confirm_rollback()
        self.guard.before_step(self.step)
        self.is_in_step = True
        self.updates_before = UPDATES.count
        return self.guard.next_step(self.step)

    def _confirm_rollback(self) -> None:
        if self._disk and self._disk.has_gone_back:
            with explained():
                self._disk.confirm_rollback(self._newest_step)

    def count_step(self, state: LoopState) -> None:
        """Counts the step in progress as complete, if there is one. The script may have left it with ``break``."""
        if self.is_in_step:
            self.is_in_step = False
            self.step += 1
            STEPS.ended += 1
            self.note_step_end(state)

    def note_step_end(self, state: LoopState) -> None:
        """Tells the guard and the state that the latest step has ended."""
        StepGuard.after_step()
        with contained():
            state.after_step(self.updates_before)

    def check(self, state: LoopState) -> None:
        """Rolls back or aborts the job after a bad step. Call it before the state is saved or handed to the script."""
        # Lightning saves before its step is counted, and may do so while it accumulates gradients.
        has_updated = self.is_in_step and bool(state.state.updated_optimizers(self.updates_before))
        self.snapshots.check(self.step + has_updated)

    @property
    def is_refused(self) -> bool:
        """Whether a bad step has made the state invalid."""
        return self._snapshots is not None and bool(self.guard.refusal)

    def leave(self) -> None:
        """Restores normal SIGTERM handling after the loop.

        This is skipped in a process that is already exiting, which must not receive the signal twice.
        """
        STEPS.is_observed = True
        if self._snapshots:
            # The script may destroy the process group next.
            self.snapshots.close_bell()
        if not self.exits:
            end_at_sigterm()

    def _save_is_due(self, step: int, seconds: float = 0.0, interval: float = math.inf) -> bool:
        since = SinceSave(step, self.saved_step, seconds, interval)
        return self._schedule is not None and self._schedule.is_due(since)

    def _secure(self, state: LoopState) -> None:
        """Takes a snapshot of the current step immediately."""
        self.snapshots.take_now(self.step, state)
        self._secured = self.step

    def _outcome(self, error: str) -> str:
        if self._disk is None:
            return "the state is not saved, because the run has no checkpoint directory"
        error = error or (self._directory.store.doubt if self._directory else "")
        return f"the state is not saved ({error})" if error else SAVED

    def _tell_of_exit(self, outcome: str) -> None:
        """Logs that this rank exits after SIGTERM, and what has become of the state."""
        tell = tell_if_alone if outcome in (SAVED, KEPT) else log.warning
        tell(f"step {self.step}: {outcome}, and rank {own_rank()} exits after SIGTERM")

    def exit(self) -> NoReturn:
        """Ends this process, which has received SIGTERM."""
        self.exits = True
        raise system_exit(EXIT_CODE)


def has_got_sigterm() -> bool:
    """Returns whether this process received SIGTERM.

    After the first call, SIGTERM does not terminate the process. Outside the main thread, which alone can handle
    signals, this only returns False.
    """
    return threading.current_thread() is threading.main_thread() and defer_sigterm()


@contextlib.contextmanager
def explained() -> Iterator[None]:
    """Reports unrecoverable errors in the block to the agent, which ends the job.

    Without a wrapper, Python would otherwise exit silently on RestartAbort, and the job would be restarted.
    """
    try:
        yield
    except (Indivisible, StoreError) as error:
        ending = RunRefused(str(error)) if isinstance(error, Indivisible) else abort_after(error, str(error))
        abort_job(ending)
        raise ending from None
    except RestartAbort as abort:
        abort_job(abort)
        raise


def _check_variables() -> None:
    """Raises a ValueError for an invalid setting, and warns of unknown ones if ``seamark run`` has not done so."""
    check_settings(os.environ)
    if own_rank() == 0 and (ADDRESS not in os.environ or ALONE in os.environ):
        for warning in unknown_variables(os.environ):
            tell_user(warning)
