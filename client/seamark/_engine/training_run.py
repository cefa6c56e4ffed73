"""`TrainingRun`, the run behind ``track`` and ``--auto-resume``, whose ranks vote on when to save and to stop.

``_engine/lifecycle.py`` calls it in each step.
"""

from __future__ import annotations

import contextlib
import math
import os
import time
import weakref
from collections.abc import Callable, Iterator
from typing import Any, NoReturn

from seamark._base.environment import ALONE
from seamark._base.exceptions import RestartAbort
from seamark._base.job_settings import (
    ACCEPT_DIFFERENCE,
    PROBE_AT_SIGTERM,
    SAVE_TIMEOUT,
)
from seamark._engine.fall_back.descent import Descent, ScriptSide
from seamark._engine.final_state import begin_final_write, wait_for_final_writes
from seamark._engine.resumable_run import KEPT, Found, ResumableRun, has_got_sigterm
from seamark._engine.resumable_run import explained as explained
from seamark._engine.resume_check.earlier_state import step_before_edit
from seamark._engine.resume_check.probe import SigtermProbe, seconds_for_probe
from seamark._engine.save_schedule import EverySteps, SaveSchedule, patience
from seamark._state.loop_state import LoopState
from seamark._state.schema import PackedState, metadata
from seamark._state.tracked_state import TrackedState
from seamark._storage.disk.disk_storage import write_postponed
from seamark._storage.disk.formats import Format, choose_format
from seamark._storage.interface import OutputSender
from seamark._storage.last_save_outputs import order_outputs
from seamark._storage.memory.budget import Concession
from seamark._storage.memory.hand_over import is_on_staying_hosts
from seamark._storage.memory.index import SnapshotView
from seamark._storage.memory.retention import Vote
from seamark._torch.background import EXIT_PATIENCE, Background
from seamark._torch.group import of_rank, on_all_ranks, own_rank, world_size
from seamark._worker.activity.steps import STEPS
from seamark._worker.calls.call import Call
from seamark._worker.calls.running_calls import watched
from seamark._worker.connection.notices import tell_user
from seamark._worker.errors.hook_errors import has_failed
from seamark._worker.host.host_memory import ON_OTHER_HOSTS
from seamark._worker.stops.preemption import has_sigterm
from seamark._worker.user_stops import is_job_interrupted, note_debugger_quit


class UnevenLoop(RestartAbort):
    """Aborts the job because the training loop ended on some ranks but not on others."""


class TrainingRun(ResumableRun):
    """A run whose checkpoints are its snapshots. Call its methods on all ranks.

    Attributes:
        has_records: whether a step of this attempt had anything to record for the check of a resume.
        probe: set if this process has saved after SIGTERM, and runs on only to record the next step.
        script: what a fall needs from the script. Set it before `restore`.
        conclude_check: the method that gives the verdict on the resume, if that is still open.
    """

    def __init__(self, call: Call, schedule: SaveSchedule | None) -> None:
        super().__init__(call, schedule)
        self.has_records = False
        self.probe: SigtermProbe | None = None
        self._unread: Vote | None = None
        """This rank's last vote, until the loop has looked at the result."""
        self._voting: Background[Vote] | None = None
        """The thread of the votes, after `release_state`."""
        self._has_announced = False
        self._saves_soon = False
        self._owes_checkpoint = False
        """Whether the job's hosts have changed, and their restart may have cut off an emergency checkpoint."""
        self.script = ScriptSide()
        self.conclude_check: weakref.WeakMethod[Callable[[], None]] | None = None
        self._descent: Descent | None = None

    @property
    def descent(self) -> Descent:
        """This attempt's place on the ladder. It is available as long as `snapshots`."""
        assert self._descent is not None
        return self._descent

    def open(self, directory: str, entry: str) -> None:
        """As in the base class. A restart never repeats the end of an earlier run, so its final write ends first."""
        wait_for_final_writes()
        super().open(directory, entry)

    def _choose_state(self, newest: Found | None, state: LoopState, loaded_step: int) -> Found | None:
        if newest and newest.is_snapshot and newest.source != "disk":
            self._owes_checkpoint = not on_all_ranks(
                newest.source == "memory" and newest.snapshot_ranks == world_size()
            )
        if newest and (earlier := self._go_back_for_edit(newest, state, loaded_step)):
            newest = earlier
            self._newest_step = earlier.step
            self._keeps_later_states = True
        is_asked_for = self._disk is not None and self._disk.has_gone_back and self._disk.wanted_step is not None
        # A framework's checkpoint that is newer takes the place of the state.
        usable = newest if newest and newest.step >= loaded_step else None
        self._descent = Descent(
            self.training,
            self.snapshots,
            self.script,
            usable,
            is_asked_for=is_asked_for,
            loaded_step=loaded_step,
            step_of_files=self.step_of_files,
        )
        return self._descent.choose(newest, state.packed)

    def _go_back_for_edit(self, newest: Found, state: LoopState, oldest: int) -> Found | None:
        """Returns an earlier state, if an earlier job's ``newest`` one leaves too little to judge an edit by."""
        if not (self._disk and self._directory and newest.source == "disk"):
            return None
        step = None
        saved = metadata(newest.state) if isinstance(newest.state, dict) else None
        is_judged = saved and self.may_go_back and not ACCEPT_DIFFERENCE.read()
        if own_rank() == 0 and saved and is_judged and self.script.edits_since(saved.get("taken_at", 0.0)):
            step = step_before_edit(self._directory, newest.step, saved)
        step = of_rank(0, step)
        if step is None or step < oldest:
            return None
        return self._disk.read_earlier(state.packed, range(step, step + 1))

    def _count_restart(self, failures: tuple[Any, ...], source: str) -> None:
        if not self.descent.follows_fall:
            super()._count_restart(failures, source)

    def send_outputs_with(self, sender: OutputSender, module: str, order: bytes, *, soon: bool) -> None:
        """Has the script's files stored with each checkpoint. Call it after `restore`.

        For an emergency checkpoint, the function ``send_last`` of ``module`` is called with ``order``.
        With ``soon``, the first checkpoint does not wait for the automatic interval.
        """
        if self._disk:
            self._disk.outputs = sender
            self._saves_soon = soon
            if sender.leads and self.training.memory:
                order_outputs(self.training.memory, module, order)

    @property
    def save_canceller(self) -> Callable[[], None]:
        """A function that cancels this rank's checkpoint write. Unlike this object, it keeps no snapshot mapped."""
        return self._disk.cancel if self._disk else lambda: None

    def leave(self) -> None:
        """Ends the `probe`, and restores normal SIGTERM handling after the loop."""
        if self.probe:
            self.probe.cancel()
        super().leave()

    def exit(self) -> NoReturn:
        """Ends this process, which has received SIGTERM."""
        self.exits = True
        if self.probe:
            self.probe.cancel()
            # That step does not count. If the script catches the exit, the next step raises it again.
            self.is_in_step = False
            STEPS.wake()
        super().exit()

    def close(self) -> None:
        """Frees the threads and the process groups, although a framework may still refer to this object."""
        self._snapshots = None
        self._descent = None
        self._memory_storage = None

    @contextlib.contextmanager
    def running(self, state: TrackedState) -> Iterator[None]:
        """Wraps the training loop, enabling hang detection and SIGTERM handling.

        The loop may end with ``break`` or an exception, so leaving the context must not wait for other ranks.
        """
        with watched(self.call):
            state.begin_loop()
            self.training.mark(self.step, has_ended=False)
            if self.training.memory:
                self.training.memory.set_flag(ON_OTHER_HOSTS, False)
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
        self._follow_disk()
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
        self._voting = self._snapshots.voting if self._snapshots else None
        self._snapshots = None
        self._descent = None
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

    def begin_saving_newest_snapshot(self) -> None:
        """Like `save_newest_snapshot`, but in the background. No further snapshot may be taken."""
        if self.snapshots.voting:
            self.snapshots.voting.result()
        if (newest := self._newest_for_disk()) and self._disk:
            self._disk.begin_writes(self._disk.prepare_snapshot(*newest, None))

    def _postpone_snapshot(self) -> bool:
        if (newest := self._newest_for_disk()) and self._disk:
            self._disk.postpone(*newest)
        return newest is not None

    def _newest_for_disk(self) -> tuple[int, SnapshotView] | None:
        """Returns the latest snapshot and its step, if all ranks have it, and then cancels the write under way."""
        newest = self._memory.kept.confirmed
        snapshot = self._memory.view(newest.step) if newest else None
        if on_all_ranks(snapshot is not None) and newest and snapshot and self._disk:
            self._disk.cancel()
            return newest.step, snapshot
        return None

    def finish(self, state: TrackedState, *, saves: bool) -> None:
        """Ends the outermost loop: stops if any rank received SIGTERM, and otherwise checkpoints if ``saves`` is set.

        Call it after `wait_for_vote` and `check`.
        """
        leaves = self._last_vote().leaves
        if (leaves or saves) and not on_all_ranks(not is_job_interrupted()):
            return
        if leaves or saves:
            self._settle_resume()
        if leaves:
            self.stop(state)
        elif saves:
            state.failures = self._pacing.failures = self._pacing.failures._replace(is_stopped=True)
            self._save_now(state.for_snapshot)
            self.training.mark(self.step, has_ended=True)

    def _settle_resume(self) -> None:
        """Ends a provisional resume before the loop's final state is saved, which then has to be the newest one."""
        if self.conclude_check and (conclude := self.conclude_check()):
            conclude()
        if self._keeps_later_states:
            self._confirm_rollback()
        if not self.descent.is_behind:
            return
        # With noisy kernels, a replay may stop early at another step than the first pass.
        self.descent.end_hold()
        for version in self._memory.kept.versions():
            if version.step > self.step:
                self._memory.slots.drop(version)
        if self._disk:
            self._disk.confirm_rollback(self.step)

    def stop(self, state: TrackedState, *, has_next_step: bool = False) -> None:
        """Snapshots and checkpoints a state that has passed `check`, then exits if this rank received SIGTERM.

        With ``has_next_step``, it may set `probe` instead of exiting, and leave the state to the hosts that stay.
        """
        state.failures = self._pacing.failures = self._pacing.failures._replace(is_stopped=True)
        self._secure(state)
        if self._disk:
            self._disk.cancel()
        error = self._leave_to_last_save(state)
        if error is None and has_next_step:
            error = self._leave_to_other_hosts(state)
        if error is None:
            if self._disk:
                self._disk.let_last_save_pass()
            error = self._save_now(state.for_snapshot)
        # If an earlier write to the disk had the last free slot, there is room now.
        self._secure(state)
        self._exit_at_sigterm(self._outcome(error), self._begin_probe() if has_next_step else None)

    def _exit_at_sigterm(self, outcome: str, probe: SigtermProbe | None = None) -> None:
        """Logs ``outcome`` and exits, or begins the ``probe``, if this rank received SIGTERM. Other ranks continue."""
        if not has_got_sigterm():
            return
        self._tell_of_exit(outcome)
        self.probe = probe
        if probe is None:
            self.exit()

    def _begin_probe(self) -> SigtermProbe | None:
        seconds = seconds_for_probe(self._pacing.step_seconds)
        is_wanted = PROBE_AT_SIGTERM.read() and self.has_records and self._disk is not None
        probes = is_wanted and seconds <= SAVE_TIMEOUT.read() / 2 and has_got_sigterm()
        is_everywhere = on_all_ranks(probes)
        with self.call.fence.atomic():
            return SigtermProbe(seconds, on_all_ranks=is_everywhere) if probes else None

    def _hands_over(self) -> bool:
        """Returns whether the state after SIGTERM is saved only as an emergency checkpoint."""
        if self._disk is None:
            return False
        chosen = choose_format(
            self._disk.destination, is_large=self._memory.is_large, can_hand_over=self._memory.outlives
        )
        return chosen is Format.EMERGENCY

    def _leave_to_last_save(self, state: TrackedState) -> str | None:
        if not (self._disk and on_all_ranks(self._hands_over() and has_sigterm())):
            return None
        # The write that was cancelled may have had the last free slot.
        self._secure(state)
        return self._disk.leave_to_last_save(self.step) if on_all_ranks(bool(self._memory.view(self.step))) else None

    def _leave_to_other_hosts(self, state: TrackedState) -> str | None:
        """Leaves the state in the memory of the hosts that stay, so that no rank waits for a checkpoint.

        Returns:
            Why the files of this step are not stored, or an empty text. None if the ranks have to write the state.
        """
        memory = self.training.memory
        if not (self._disk and on_all_ranks(self._hands_over() and ALONE not in os.environ) and memory):
            return None
        # The write that was cancelled may have had the last free slot.
        self._secure(state)
        version = self._memory.kept.confirmed
        if version is None or version.step != self.step:
            return None
        if not is_on_staying_hosts(memory, version, leaves=has_sigterm()):
            return None
        error = self._disk.send_last_outputs(self.step)
        if has_sigterm() and not error:
            memory.set_flag(ON_OTHER_HOSTS)
        return error

    def keep_until_exit(self, state: TrackedState) -> None:
        """Keeps the final state in host memory only, if possible, instead of writing a checkpoint.

        Use it instead of `finish` when the directory is deleted at the end of the script. The state is still saved
        later if another run needs the memory or the job does not succeed.
        """
        assert self._disk is not None
        if not on_all_ranks(not _is_in_doubt()):
            return
        self._settle_resume()
        self._disk.cancel()
        self._secure(state)
        snapshot = self._memory.view(self.step)
        if on_all_ranks(snapshot is not None and not has_got_sigterm()) and snapshot:
            self._disk.postpone(self.step, snapshot)
        else:
            self.stop(state)

    def begin_final_write(
        self, location: str, step: int, state: Callable[[], PackedState], *, may_overlap: bool
    ) -> str:
        """Calls ``final_state.begin_final_write`` for a loop that has ended."""
        if self.snapshots.voting:
            self.snapshots.voting.result()
        return begin_final_write(location, self, step, state(), may_overlap=may_overlap)

    def _take_snapshot(self, state: TrackedState) -> None:
        note_debugger_quit(False)
        state.before_snapshot()
        state.failures = self._pacing.failures._replace(is_stopped=False)
        state.pacing = self._pacing.for_next_job
        state.concession = tuple(given) if (given := self._memory.budget.concession) != Concession() else ()
        vote = self._last_vote()
        if self._keeps_later_states and not self.descent.is_provisional:
            self._confirm_rollback()
        accumulates = not state.gradients.has_updated
        is_hidden = state.is_mid_step or _is_in_doubt()
        if vote.leaves:
            # Each step has a vote from now on, and the store may end with the rank that exits.
            self.snapshots.close_bell()
        if vote.leaves and not on_all_ranks(not _is_in_doubt()):
            cause = "Ctrl-C" if is_job_interrupted() else "an internal error"
            self._exit_at_sigterm(f"the last snapshot is from before {cause}")
        elif vote.leaves and self.descent.is_provisional:
            self._exit_at_sigterm(KEPT)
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
                self._save_now(state.for_snapshot)
            self._memory.wants_checkpoint = False
        self._follow_disk()
        self._unread = self._own_vote()._replace(accumulates=accumulates, hidden=state.is_mid_step)
        self.snapshots.take(self.step, None if is_hidden else state, self._unread)
        self.snapshots.let_optimizers_wait()
        if self._disk and not self._has_announced and self._memory.copy and self._hands_over():
            self._has_announced = True
            self._disk.announce_last_snapshot()

    def _own_vote(self) -> Vote:
        is_due = own_rank() == 0 and self._is_checkpoint_due()
        return Vote(disk_is_due=is_due, leaves=has_got_sigterm(), in_doubt=_is_in_doubt())

    def _follow_disk(self) -> None:
        """Reports a slow write, and updates the duration of a write and the time of the next. Call it before a vote."""
        if self._disk is None or self._schedule is None:
            return
        self._disk.report_if_slower(patience(self._schedule))
        if self._disk.last_seconds and not self._memory.kept.writing:
            self._pacing.write_seconds = self._disk.last_seconds
        last_save_at = time.monotonic() if self._memory.kept.writing else self._disk.ended
        self.snapshots.next_save_at = last_save_at + self._pacing.host_plan.save_every
        if isinstance(self._schedule, EverySteps):
            self.snapshots.next_save_step = self.saved_step + self._schedule.steps

    def _is_checkpoint_due(self) -> bool:
        if self._disk is None or self._schedule is None:
            return False
        if self._owes_checkpoint and self.saved_step == self.first_step:
            return True
        if self._memory.wants_checkpoint and self._pacing.host_plan.save_every < math.inf:
            return True
        interval = self._save_interval()
        seconds = time.monotonic() - self._disk.ended
        if self._memory.kept.writing and interval:
            # The interval starts when the write has ended.
            seconds = 0.0
        return self._save_is_due(self.step, seconds, interval)

    def _save_interval(self) -> float:
        """Returns the seconds after the last checkpoint from which the automatic schedule saves this step."""
        if self._saves_soon and self.saved_step == self.first_step:
            return 0.0
        if self._memory.has_room and self.snapshots.is_planned(self.step):
            # Saving a planned snapshot early costs less than taking another one for the checkpoint.
            return self._pacing.host_plan.save_from
        return self._pacing.host_plan.save_every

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

    def _save_now(self, state: Callable[[], PackedState]) -> str:
        """Writes a checkpoint synchronously. Returns the error message, or an empty string if there was no error."""
        if self._disk is None:
            return ""
        with self.call.saving():
            error = self._disk.write(self.step, state())
            self.saved_step = self.step
        if error and own_rank() == 0:
            tell_user(f"step {self.step} is not saved, so a later run would resume from an earlier step: {error}")
        return error


def _is_in_doubt() -> bool:
    """Returns whether the state must not be saved any more, because an error or Ctrl-C may have cut a step short."""
    return has_failed() or is_job_interrupted()


def _uneven(ranks: str) -> UnevenLoop:
    return UnevenLoop(
        f"the loop has ended on {ranks} of {world_size()} ranks, but the others started another step: "
        "give all ranks the same number of batches, as a DistributedSampler does"
    )
