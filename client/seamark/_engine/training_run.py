"""`TrainingRun`, the single place that chooses where to resume from, decides when to save, and stops on SIGTERM.

Each entry point calls `open` and `restore`, and then the methods for its kind of loop:

============================  ========================================  ==============================
loop                          in each step                              the disk gets
============================  ========================================  ==============================
``track``, ``--auto-resume``  what ``_engine/lifecycle.py`` calls       a snapshot
``call.live``                 `begin_step`, `after_commit`, `end_step`  a copy of the committed state
``fit``, ``train``            also `must_save`, `after_save`            the framework's own checkpoint
============================  ========================================  ==============================
"""

from __future__ import annotations

import contextlib
import logging
import math
import os
import sys
import threading
import time
import weakref
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from typing import Any, NamedTuple, NoReturn

from seamark._base.aborts import RunRefused
from seamark._base.environment import ADDRESS, ALONE, RESUME_STEP
from seamark._base.exceptions import RestartAbort
from seamark._base.job_settings import (
    KEPT_SAVES,
    PLAIN_CHECKPOINTS,
    PLAIN_SAVE_AT_SIGTERM,
    PROBE_AT_SIGTERM,
    SAVE_TIMEOUT,
    Overhead,
    check_settings,
)
from seamark._base.unknown_variables import unknown_variables
from seamark._checkpoint_files.marks import CheckpointError
from seamark._engine.bad_steps.guard import StepGuard
from seamark._engine.final_state import write_apart
from seamark._engine.resume_check.probe import SigtermProbe, seconds_for_probe
from seamark._engine.save_schedule import EverySeconds, SaveSchedule, SinceSave, patience
from seamark._engine.snapshots import Snapshots
from seamark._engine.step_clock import StepClock
from seamark._engine.trainings import OpenTraining
from seamark._objects.store import StoreError, abort_after
from seamark._state.loop_state import CommittedState, LoopState
from seamark._state.resharding import Indivisible
from seamark._state.schema import Metadata, PackedState, Shard, metadata
from seamark._state.tracked_state import TrackedState
from seamark._storage.disk.disk_storage import DiskStorage, wait_for_writes, write_postponed
from seamark._storage.disk.object_directory import open_directory
from seamark._storage.disk.reader import has_saved_state
from seamark._storage.disk.rollback import read_parent
from seamark._storage.interface import Found as Found
from seamark._storage.interface import OutputSender, Storage
from seamark._storage.last_save_outputs import order_outputs
from seamark._storage.memory.budget import Concession, give_way_after_kill
from seamark._storage.memory.index import SnapshotIndex
from seamark._storage.memory.memory_storage import MemoryStorage
from seamark._storage.memory.retention import Vote
from seamark._torch.background import EXIT_PATIENCE
from seamark._torch.group import barrier, gather, on_all_ranks, own_rank, world_size
from seamark._worker.activity.steps import STEPS
from seamark._worker.activity.updates import UPDATES
from seamark._worker.calls.call import Call
from seamark._worker.calls.running_calls import watched
from seamark._worker.connection.notices import abort_job, report_save, report_training, tell_if_alone, tell_user
from seamark._worker.errors.hook_errors import contained, has_failed
from seamark._worker.host.launched import rank_memory
from seamark._worker.stops.preemption import EXIT_CODE, defer_sigterm, end_at_sigterm, has_sigterm, preempted
from seamark._worker.user_stops import is_job_interrupted, note_debugger_quit

log = logging.getLogger("seamark")

SAVED = "the state is saved"


class UnevenLoop(RestartAbort):
    """Aborts the job because the training loop ended on some ranks but not on others."""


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


class TrainingRun:
    """Restores, snapshots and checkpoints one run during one attempt. Call its methods on all ranks.

    It holds no reference to the training state, so models are freed as soon as the script drops them.

    Args:
        call: reports progress to the agent.
        schedule: says when to save; None if a framework decides that.

    Attributes:
        training: the run's directory and host memory, available after `open`.
        step: the number of steps that are done.
        first_step: the step at which this attempt started.
        saved_step: the step of the latest checkpoint that has begun, or at which this attempt started.
        updates_before: ``UPDATES.count`` at the start of the latest step.
        guard, snapshots: check and snapshot the state. They exist from `restore` until the run is closed.
        shards: each rank's coordinates in the device mesh, available after `restore`.
        stops: whether `must_save` has found a rank with SIGTERM, which waits for the checkpoint.
        exits: whether this process is ending, because it got SIGTERM and has saved.
        has_records: whether a step of this attempt had anything to record for the check of a resume.
        probe: set if this process has saved after SIGTERM, and runs on only to record the next step.
        prefers_plain: whether ``torch.load`` can read the checkpoints in a directory by default.
        may_go_back: whether ``--resume-step`` applies. If a script has several runs, only the last is rolled back.
        parent, step_of_files: as in ``LoopRecord``.
        is_of_parent: whether `restore` has found the parent's state.
    """

    def __init__(self, call: Call, schedule: SaveSchedule | None) -> None:
        self.call, self._schedule = call, schedule
        self.step = self.first_step = self.saved_step = self.updates_before = 0
        self.is_in_step = self.exits = self.stops = False
        self._secured = 0
        """The latest step that needs no further snapshot."""
        self._unread: Vote | None = None
        """This rank's last vote, until the loop has looked at the result."""
        self._snapshot_step: int | None = None
        self._has_announced = self._saves_soon = False
        self.probe: SigtermProbe | None = None
        self.has_records = False
        self.may_go_back, self.prefers_plain, self.is_of_parent = True, True, False
        self.parent: tuple[str, int] | None = None
        self.step_of_files: int | None = None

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
        self._saves_plainly = PLAIN_SAVE_AT_SIGTERM.read()
        self._directory = (
            open_directory(self.training.directory, KEPT_SAVES.read()) if self.training.directory else None
        )
        call.begin_training(self.training.number)
        if own_rank() == 0:
            report_training(self._directory.path if self._directory else None)

    def look_for_snapshot(self) -> None:
        """Finds the step of the latest snapshot without loading it.

        Frameworks need this because they choose a checkpoint before creating the objects that `restore` needs.
        """
        if on_all_ranks(self.training.memory is not None) and self.training.memory:
            newest = SnapshotIndex(self.training.memory, outlives=True).newest(sys.maxsize)
            self._snapshot_step = newest.step if newest else None

    def prefers_snapshot(self, checkpoint_step: int = 0) -> bool:
        """Returns whether a snapshot is at least as recent as the framework's checkpoint.

        If so, the framework need not load its checkpoint, which a failure may have left partially written. Call it
        after `look_for_snapshot`.
        """
        return self._snapshot_step is not None and self._snapshot_step >= checkpoint_step

    def has_state(self) -> bool:
        """Returns whether the run has a snapshot, a checkpoint in its directory, or one of its parent."""
        if self.parent and self.parent[1]:
            return True
        with explained():
            return self.prefers_snapshot() or (self._directory is not None and has_saved_state(self._directory))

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
        self.guard = StepGuard(state.state, self.training.memory, peers.shards, bad_steps)
        save_every = self._schedule.seconds if self._disk and isinstance(self._schedule, EverySeconds) else math.inf
        self._clock = clock = StepClock(max_overhead, self.training.memory, save_every)
        STEPS.is_observed = True
        self._pacing = pacing = clock.pacing
        self._memory.copy_interval = lambda seconds: pacing.failures.between_copies(seconds, pacing.longest)
        own = weakref.proxy(self)
        self.snapshots = Snapshots(
            self.call, self._memory, self._disk, self.guard, clock, lambda: (own.step, own.is_in_step)
        )

        found = peers.read() or next(filter(None, (storage.read(state.packed) for storage in storages)), None)
        with_files = self._go_back_to_files(state, loaded_step, found.step) if found else None
        found = with_files or found
        if found is None and self.parent and self.parent[1]:
            found, self.is_of_parent = read_parent(*self.parent, peers.shards, state.packed), True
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
        self.call.restored_step, self.call.stepped_at = self.step, self.training.stepped_at
        self.snapshots.failed_step, self.snapshots.last_step = peers.finished, self.step
        saved = metadata(found.state) if found and isinstance(found.state, dict) else Metadata()
        # An emergency checkpoint has the newest snapshot, so more frequent periodic saves would not have helped.
        is_last_save = found is not None and found.is_emergency and not with_files
        clock.count_restart(saved.get("failures", ()), "memory" if is_last_save else self.call.state_source)
        if "concession" in saved and not self.is_of_parent:
            with contextlib.suppress(OSError):
                self._memory.budget.resume(Concession(*saved["concession"][: len(Concession._fields)]))
        if found:
            pacing.resume(None if self.is_of_parent else saved.get("pacing"))
            # A state from anywhere else has to become a snapshot again, and to reach another host.
            if on_all_ranks(found.source == "memory" and pacing.has_settled):
                self.snapshots.begin_without_snapshot()
        self.call.repeated_steps = max(0, peers.finished - self.step) if peers.finished else -1
        self._memory.map_slots_ahead(self.step)
        return found and found.with_own_metadata()

    def _go_back_to_files(self, state: LoopState, oldest: int, newest: int) -> Found | None:
        """Prefers a checkpoint to the snapshot of step ``newest``, if its outputs were lost with a host."""
        if not self._disk or not self.step_of_files or newest <= self.step_of_files:
            return None
        if found := self._disk.read_earlier(state.packed, range(oldest, self.step_of_files + 1)):
            self._memory.drop_all()
            if own_rank() == 0:
                tell_user(
                    f"the run resumes from step {found.step} instead of {newest}, to write the files again that a "
                    "lost host had not uploaded (--exclude-output)"
                )
        return found

    def _open_storages(self, shards: Sequence[Shard]) -> list[Storage]:
        """Creates the storage backends and returns them in read order: memory first, then disk."""
        memory, self.shards = self.training.memory, shards
        self._disk = disk = DiskStorage(self._directory, self.call, shards, memory) if self._directory else None
        if disk:
            is_plain = PLAIN_CHECKPOINTS.read()
            if is_plain is None:
                is_plain = self.prefers_plain and not disk.is_in_store
            # On disks of their own, the loss of any host would take a share of each checkpoint with it.
            disk.may_divide = self.training.is_shared and not is_plain
        self._memory = MemoryStorage(memory, self.call, shards, disk.is_busy if disk else None)
        return [self._memory, disk] if disk else [self._memory]

    def send_outputs_with(self, sender: OutputSender, module: str, order: bytes, *, soon: bool) -> None:
        """Has the script's files stored with each checkpoint. Call it after `restore`.

        For an emergency checkpoint, the function ``send_last`` of ``module`` is called with ``order``.
        With ``soon``, the first checkpoint does not wait for the automatic interval.
        """
        if self._disk:
            self._disk.outputs, self._saves_soon = sender, soon
            if sender.leads and self.training.memory:
                order_outputs(self.training.memory, module, order)

    @property
    def continues_earlier_run(self) -> bool:
        """Whether the restored state was saved by an earlier job. Valid right after `restore`."""
        return self.call.state_source == "disk" and self.training.first_step is None

    @property
    def repeats_bad_step(self) -> bool:
        """Whether the ranks rolled back to recompute a bad step. Valid right after `restore`."""
        return self.guard.has_case

    @property
    def save_canceller(self) -> Callable[[], None]:
        """A function that cancels this rank's checkpoint write. Unlike this object, it keeps no snapshot mapped."""
        return self._disk.cancel if self._disk else lambda: None

    @property
    def has_left_out(self) -> bool:
        """Whether `restore` skipped an incomplete checkpoint."""
        return self._disk is not None and self._disk.has_left_out

    # --- all loops -----------------------------------------------------------------------------------------

    def begin_step(self) -> int:
        """Marks the start of a step. Call it once the training objects hold the state of `step`.

        Returns the next step before which it has work besides that.
        """
        if self._disk and self._disk.has_gone_back:
            with explained():
                self._disk.confirm_rollback(self.step)
        self.guard.before_step(self.step)
        self.is_in_step, self.updates_before = True, UPDATES.count
        return self.guard.next_step(self.step)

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
        return "guard" in vars(self) and bool(self.guard.refusal)

    def leave(self) -> None:
        """Restores normal SIGTERM handling after the loop.

        This is skipped in a process that is already exiting, which must not receive the signal twice.
        """
        STEPS.is_observed = True
        if self.probe:
            self.probe.cancel()
        if "snapshots" in vars(self):
            # The script may destroy the process group next.
            self.snapshots.close_bell()
        if not self.exits:
            end_at_sigterm()

    def close(self) -> None:
        """Frees the threads and the process groups, although a framework may still refer to this object."""
        del self.guard, self.snapshots, self._memory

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

    def _exit_at_sigterm(self, step: int, outcome: str, probe: SigtermProbe | None = None) -> None:
        """Logs ``outcome`` and exits, or begins the ``probe``, if this rank received SIGTERM. Other ranks continue."""
        if has_got_sigterm():
            tell = tell_if_alone if outcome == SAVED else log.warning
            tell(f"step {step}: {outcome}, and rank {own_rank()} exits after SIGTERM")
            self.probe = probe
            if probe is None:
                self.exit()

    def exit(self) -> NoReturn:
        """Ends this process, which has received SIGTERM."""
        self.exits = True
        if self.probe:
            self.probe.cancel()
            # That step does not count. If the script catches the exit, the next step raises it again.
            self.is_in_step = False
            STEPS.wake()
        sys.exit(EXIT_CODE)

    # --- a loop without commits: the ranks decide in their votes -------------------------------------------

    @contextlib.contextmanager
    def running(self, state: TrackedState) -> Iterator[None]:
        """Wraps the training loop, enabling hang detection and SIGTERM handling.

        The loop may end with ``break`` or an exception, so leaving the context must not wait for other ranks.
        """
        with watched(self.call):
            state.begin_loop()
            self.training.mark(self.step, has_ended=False)
            has_got_sigterm()
            yield

    @property
    def has_snapshot(self) -> bool:
        """Whether the step in progress has begun with a snapshot or a restore."""
        return self.step == self.snapshots.last_step

    @property
    def latest_snapshot(self) -> int:
        """The step of the latest snapshot that the ranks have attempted or restored."""
        return max(self.snapshots.last_step, self._secured)

    def vote_and_snapshot(self, state: TrackedState, seconds: float = 0.0) -> int:
        """Votes and takes a snapshot if they are due. If any rank received SIGTERM, all save and that rank exits.

        Call it before a step. ``seconds`` is the duration of the previous step. Returns the next step that needs it.
        """
        if self.step == self._secured:
            return self.step + 1
        if self._unread:
            self._last_vote()
        if self.step == self.snapshots.failed_step:
            # NaN in the weights may have crashed this step before the check beside it had ended.
            self.check(state)
        if not self.snapshots.has_vote(self.step, seconds):
            return self.snapshots.next_step(self.step)
        self._take_snapshot(state)
        # The result of the vote has the plan for the following steps.
        return self.step + 1

    def vote_on_end(self) -> None:
        """Starts the vote announcing that this rank's loop has ended, without waiting for the result.

        Other ranks may still be waiting for this rank, as in DDP's ``join``.
        """
        self._last_vote()
        self._unread = self._own_vote()._replace(loop_ends=True)
        self.snapshots.take(self.step, None, self._unread)

    def wait_for_vote(self) -> None:
        """Waits for the pending vote. Raises `UnevenLoop` if the loop ended on only some ranks."""
        self._last_vote()

    def release_state(self) -> None:
        """Drops references to the state after the loop, so that the script can free its models.

        Only `postpone_newest_snapshot` may be called afterwards.
        """
        # A run that was refused before `restore` has no snapshots.
        snapshots = vars(self).pop("snapshots", None)
        self._voting = snapshots.voting if snapshots else None
        vars(self).pop("guard", None)
        if self._voting:
            # A `while` loop ends right after a vote has begun, and the script may destroy the process group next.
            self._voting.ends_within(EXIT_PATIENCE)

    def postpone_newest_snapshot(self) -> None:
        """Arranges for this run's latest snapshot to be saved and freed when the next run opens."""
        if self._voting:
            self._voting.result()
        if self._postpone_snapshot():
            self.training.mark(self.step, has_ended=True)

    def save_newest_snapshot(self) -> str:
        """Checkpoints the latest snapshot, for a final state that has no position. Returns any error of this rank."""
        if self.snapshots.voting:
            self.snapshots.voting.result()
        with self.call.saving():
            return write_postponed() if self._postpone_snapshot() else ""

    def _postpone_snapshot(self) -> bool:
        newest = self._memory.kept.confirmed
        snapshot = self._memory.view(newest.step) if newest else None
        if on_all_ranks(snapshot is not None) and newest and snapshot and self._disk:
            self._disk.cancel()
            self._disk.postpone(newest.step, snapshot)
            return True
        return False

    def finish(self, state: TrackedState, *, saves: bool) -> None:
        """Ends the outermost loop: stops if any rank received SIGTERM, and otherwise checkpoints if ``saves`` is set.

        Call it after `wait_for_vote` and `check`.
        """
        leaves = self._last_vote().leaves
        if (leaves or saves) and not on_all_ranks(not is_job_interrupted()):
            return
        if leaves:
            self.stop(state)
        elif saves:
            state.failures = self._pacing.failures = self._pacing.failures._replace(is_stopped=True)
            self._save_now(state.for_snapshot)
            self.training.mark(self.step, has_ended=True)

    def stop(self, state: TrackedState, *, has_next_step: bool = False) -> None:
        """Snapshots and checkpoints a state that has passed `check`, then exits if this rank received SIGTERM.

        With ``has_next_step``, it may set `probe` instead of exiting.
        """
        state.failures = self._pacing.failures = self._pacing.failures._replace(is_stopped=True)
        self._secure(state)
        if self._disk:
            self._disk.cancel()
        if (error := self._leave_to_last_save(state)) is None:
            if self._disk:
                self._disk.let_last_save_pass()
            error = self._save_now(state.for_snapshot, is_plain=self._saves_plainly)
        # If an earlier write to the disk had the last free slot, there is room now.
        self._secure(state)
        if self._disk and not error:
            # The state has gone first, because the machine may vanish at any moment.
            with self.call.saving():
                self._disk.send_outputs(self.step)
        self._exit_at_sigterm(self.step, self._outcome(error), self._begin_probe() if has_next_step else None)

    def _begin_probe(self) -> SigtermProbe | None:
        seconds = seconds_for_probe(self._pacing.step_seconds)
        is_wanted = PROBE_AT_SIGTERM.read() and self.has_records and self._disk is not None
        probes = is_wanted and seconds <= SAVE_TIMEOUT.read() / 2 and has_got_sigterm()
        is_everywhere = on_all_ranks(probes)
        with self.call.fence.atomic():
            return SigtermProbe(seconds, on_all_ranks=is_everywhere) if probes else None

    def _hands_over(self) -> bool:
        """Returns whether the state after SIGTERM is saved only as an emergency checkpoint.

        That is the faster format, and its writer runs in any case. A small state on a disk takes no time to write
        again, in the format that ``torch.load`` reads.
        """
        if self._directory is None or not self._memory.outlives:
            return False
        return self._directory.has_manifests or (self._memory.is_large and not self._saves_plainly)

    def _leave_to_last_save(self, state: TrackedState) -> str | None:
        if not (self._disk and on_all_ranks(self._hands_over() and has_sigterm())):
            return None
        # The write that was cancelled may have had the last free slot.
        self._secure(state)
        return self._disk.leave_to_last_save(self.step) if on_all_ranks(bool(self._memory.view(self.step))) else None

    def keep_until_exit(self, state: TrackedState) -> None:
        """Keeps the final state in host memory only, if possible, instead of writing a checkpoint.

        Use it instead of `finish` when the directory is deleted at the end of the script. The state is still saved
        later if another run needs the memory or the job does not succeed.
        """
        assert self._disk is not None
        if not on_all_ranks(not _is_in_doubt()):
            return
        self._disk.cancel()
        self._secure(state)
        snapshot = self._memory.view(self.step)
        if on_all_ranks(snapshot is not None and not has_got_sigterm()) and snapshot:
            self._disk.postpone(self.step, snapshot)
        else:
            self.stop(state)

    def write_apart(self, location: str, step: int, state: Callable[[], PackedState]) -> str:
        """Checkpoints a loop that has ended, in a directory from which this run never resumes. Returns any error."""
        if self.snapshots.voting:
            self.snapshots.voting.result()
        return write_apart(location, self.training.job, self.call, self.shards, step, state())

    def _take_snapshot(self, state: TrackedState) -> None:
        note_debugger_quit(False)
        state.before_snapshot()
        state.failures, state.pacing = self._pacing.failures._replace(is_stopped=False), self._pacing.for_next_job
        state.concession = tuple(given) if (given := self._memory.budget.concession) != Concession() else ()
        vote, accumulates, is_hidden = self._last_vote(), not state.gradients.has_updated, state.is_mid_step
        is_hidden |= _is_in_doubt()
        if vote.leaves:
            # Each step has a vote from now on, and the store may end with the rank that exits.
            self.snapshots.close_bell()
        if vote.leaves and not on_all_ranks(not _is_in_doubt()):
            cause = "Ctrl-C" if is_job_interrupted() else "an internal error"
            self._exit_at_sigterm(self.step, f"the last snapshot is from before {cause}")
        elif vote.leaves and on_all_ranks(not is_hidden):
            if self._disk and self._has_announced and has_got_sigterm():
                self._disk.announce_last_snapshot(self.step)
            self.check(state)
            self.stop(state, has_next_step=True)
            return
        is_due = vote.disk_is_due and not self.snapshots.holds
        if is_due and self._disk and not self._memory.has_room and on_all_ranks(not (accumulates or is_hidden)):
            with self._clock.paused(), self._disk.timed():
                self.check(state)
                with self.call.saving():
                    self._disk.send_outputs(self.step)
                self._save_now(state.for_snapshot)
            self._memory.wants_checkpoint = False
        self._unread = self._own_vote()._replace(accumulates=accumulates, hidden=state.is_mid_step)
        self.snapshots.take(self.step, None if is_hidden else state, self._unread)
        self.snapshots.let_optimizers_wait()
        if self._disk and not self._has_announced and self._memory.copy and self._hands_over():
            self._has_announced = True
            self._disk.announce_last_snapshot()

    def _own_vote(self) -> Vote:
        is_due = False
        if self._disk and self._schedule:
            self._disk.report_if_slower(patience(self._schedule))
            if self._disk.last_seconds and not self._memory.kept.writing:
                self._pacing.write_seconds = self._disk.last_seconds
            plan = self._pacing.host_plan
            is_soon = self._saves_soon and self.saved_step == self.first_step
            is_early = self._memory.has_room and self.snapshots.is_planned(self.step)
            interval = 0.0 if is_soon else plan.save_from if is_early else plan.save_every
            seconds = 0.0 if self._memory.kept.writing and interval else time.monotonic() - self._disk.ended
            self.snapshots.next_save_at = time.monotonic() - seconds + plan.save_every
            is_due = self._save_is_due(self.step, seconds, interval)
            is_due |= self._memory.wants_checkpoint and plan.save_every < math.inf
        return Vote(disk_is_due=is_due and own_rank() == 0, leaves=has_got_sigterm(), in_doubt=_is_in_doubt())

    def _last_vote(self) -> Vote:
        own, self._unread = self._unread, None
        if own and own.loop_ends and self.snapshots.is_left_behind(self.step):
            raise _uneven("some")
        vote = self.snapshots.last_vote()
        if 0 < vote.loop_ends < world_size() or vote.other_step:
            raise _uneven(str(vote.loop_ends % world_size() or "some"))
        if writing := self._memory.kept.writing:
            self.saved_step = max(self.saved_step, writing.step)
        return vote

    def _save_now(self, state: Callable[[], PackedState], *, is_plain: bool = False) -> str:
        """Writes a checkpoint synchronously. Returns the error message, or an empty string if there was no error."""
        if self._disk is None:
            return ""
        with self.call.saving():
            error, self.saved_step = self._disk.write(self.step, state(), is_plain=is_plain), self.step
        if error and own_rank() == 0:
            tell_user(f"step {self.step} is not saved, so a later run would resume from an earlier step: {error}")
        return error

    # --- a loop with commits: the ranks have voted before the update ---------------------------------------

    def wait_for_earlier_saves(self) -> None:
        """Waits for the previous run's checkpoint writes, as its loop may have been left during a save.

        Call it before `meet`, which frees that run's memory.
        """
        if self.training.first_step is None:
            wait_for_writes()

    def after_commit(self, state: CommittedState, *, may_change: bool) -> None:
        """Saves a checkpoint if one is due, and reports the commit to the agent.

        If any rank received SIGTERM, all ranks save and that rank exits.

        Args:
            state: the state of the most recently counted step.
            may_change: whether the rest of the step may change the state, so that a save waits for `end_step`.
        """
        self.training.note_finished(self.step)
        if state.stops and self._disk:
            self._disk.let_last_save_pass()
        if state.stops or (self._save_is_due(self.step) and not may_change):
            self._save_copy(state)
        if state.stops:
            self._secure(state)
        outcome = self._outcome(self._why_missing(state)) if state.stops else ""
        # This runs the function of seamark.on_preemption, which ends the process. So the save has to come first.
        self.call.committed(self.step)
        if state.stops:
            self._exit_at_sigterm(self.step, outcome)
            # A signal that comes later finds everything saved.
            self.leave()

    def end_step(self, state: CommittedState, *, is_last: bool) -> None:
        """Saves a checkpoint if still due, and takes a snapshot. Call it after the script's post-commit code."""
        if self._save_is_due(self.step):
            self._save_copy(state)
        if self.step == self._secured or self.training.memory is None:
            return
        self.snapshots.has_replicas = len(set(state.parts)) < len(state.parts)
        if is_last and self._disk is None:
            self.check(state)
            self._secure(state)
        else:
            self.snapshots.take(self.step, state, Vote())

    def save_last_commit(self, state: CommittedState) -> None:
        """Ensures that the final step is saved, even if a failure interrupted its first save.

        Raises a CheckpointError if it can't be saved.
        """
        self.snapshots.last_vote()
        if self.step and self._why_missing(state):
            self._save_copy(state)
            if why := self._why_missing(state):
                raise CheckpointError(f"step {self.step}, the last one, is not saved: {why}")

    def _save_copy(self, state: CommittedState) -> None:
        self.check(state)
        # Also without a disk, because the ranks exchange their positions in the data here.
        of_all_ranks, self.saved_step = state.of_all_ranks(), self.step
        # Starting a thread takes locks of Python's own, which the interrupt of a restart would leave locked.
        with self.call.atomic(), self.call.saving():
            if self._disk:
                self._disk.begin_copy(self.step, lambda: state.own_part() | of_all_ranks, state.parts)

    def _why_missing(self, state: CommittedState) -> str:
        return self._disk.why_missing(self.step, state.parts, state.computed_in) if self._disk else ""

    # --- a framework that writes its own checkpoints, and counts the steps in its own way ------------------

    @contextlib.contextmanager
    def saving_at_sigterm(self) -> Iterator[None]:
        """Defers SIGTERM during a framework's loop, so that it can save first.

        Raises a RuntimeError in a thread that can't install the signal handler.
        """
        preempted()
        try:
            yield
        except SystemExit:
            self.exits = True
            raise
        finally:
            self.leave()

    def must_save(self, step: int, saved_step: int = 0) -> bool:
        """Returns whether the framework must write a checkpoint, because one is due or a rank received SIGTERM."""
        self.saved_step = saved_step
        self.stops |= not on_all_ranks(not preempted())
        return self.stops or self._save_is_due(step)

    def after_save(self, step: int, directory: Path) -> None:
        """Reports a framework's checkpoint as saved. Call it once this rank has written its part."""
        self.call.saved(step)
        if own_rank() == 0:
            report_save(directory, step)

    def stop_if_asked(self, step: int) -> None:
        """Exits if this rank received SIGTERM, once all ranks have finished writing. Call it after `after_save`."""
        if self.stops:
            self.stops = False
            # The end of this rank would interrupt the others while they write.
            barrier()
            if has_got_sigterm():
                report_save(None, step)
            self._exit_at_sigterm(step, SAVED)
            self.leave()


def _is_in_doubt() -> bool:
    """Returns whether the state must not be saved any more, because an error or Ctrl-C may have cut a step short."""
    return has_failed() or is_job_interrupted()


def _uneven(ranks: str) -> UnevenLoop:
    return UnevenLoop(
        f"the loop has ended on {ranks} of {world_size()} ranks, but the others started another step: "
        "give all ranks the same number of batches, as a DistributedSampler does"
    )


def has_got_sigterm() -> bool:
    """Returns whether this process received SIGTERM.

    After the first call, SIGTERM no longer terminates the process. Outside the main thread, which alone can handle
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
