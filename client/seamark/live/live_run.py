"""`LiveRun`, which saves and snapshots the state of ``call.live`` at its commits."""

from __future__ import annotations

from seamark._checkpoint_files.marks import CheckpointError
from seamark._engine.resumable_run import ResumableRun, has_got_sigterm
from seamark._state.loop_state import CommittedState


class LiveRun(ResumableRun):
    """A run whose ranks vote before each update, and whose checkpoints are copies of the committed state.

    Call its methods on all ranks.
    """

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
            if has_got_sigterm():
                self._tell_of_exit(outcome)
                self.exit()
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
            self.snapshots.take(self.step, state)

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
        of_all_ranks = state.of_all_ranks()
        self.saved_step = self.step
        # Starting a thread takes locks of Python's own, which the interrupt of a restart would leave locked.
        with self.call.atomic(), self.call.saving():
            if self._disk:
                self._disk.begin_copy(self.step, lambda: state.own_part() | of_all_ranks, state.parts)

    def _why_missing(self, state: CommittedState) -> str:
        return self._disk.why_missing(self.step, state.parts, state.computed_in) if self._disk else ""
