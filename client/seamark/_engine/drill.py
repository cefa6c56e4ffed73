"""The drill of ``seamark run --drill``: one rank kills itself early in a run, so that the job shows its resume.

Early in a run every step has a snapshot, and a resume would repeat nothing that could be compared. So all ranks hold
one snapshot for some steps. They begin and end the hold at steps that follow from their votes, and need no further
collective. Only the last rank decides when to die, because the ranks share no clock.
"""

from __future__ import annotations

import os
import signal
import time

from seamark._base.environment import DRILL
from seamark._engine.pacing import NEVER
from seamark._engine.training_run import TrainingRun
from seamark._state.known_losses import known_obstacles
from seamark._state.schema import Metadata
from seamark._state.tracked_state import TrackedState
from seamark._torch.group import on_all_ranks, own_rank, world_size
from seamark._worker.calls.running_calls import has_used_wrapper
from seamark._worker.connection.notices import report_drill, tell_user
from seamark._worker.stops.drill_stage import call_off_drill, is_drill_due
from seamark._worker.stops.preemption import has_sigterm
from seamark._worker.user_stops import is_job_interrupted

HOLD = "drill"
FIRST_STEPS = 3
"""The steps before the snapshot of the drill, in which optimizers and loaders create their state."""
REPEATED, FEWEST_REPEATED = 8, 3
"""The steps that the resume repeats. On a GPU, the loss of the last one may not have been recorded yet."""
PATIENCE = 60.0
"""The seconds of training after which `FEWEST_REPEATED` steps are enough."""


def is_time_to_kill(steps: int, seconds: float) -> bool:
    """Returns whether the resume would repeat enough, if ``steps`` have taken ``seconds`` since the snapshot."""
    return steps >= REPEATED or (steps >= FEWEST_REPEATED and seconds >= PATIENCE)


def _what_snapshot_lacks() -> str:
    """Names something for which a resume would not be exact, and so might spoil a run that has had no failure."""
    return next((obstacle.cause for obstacle in known_obstacles()), "")


def prepare_drill(run: TrainingRun, state: TrackedState, saved: Metadata) -> Drill | None:
    """Returns the drill of a training run, or None if it gets none. Call it on all ranks, after ``run.restore``."""
    had_drill = saved.get("has_drill", False)
    # Mark every state, so that a job that resumes from an early one runs no second drill.
    state.has_drill = had_drill or DRILL in os.environ
    if DRILL not in os.environ:
        return None
    if had_drill and run.continues_earlier_run:
        call_off_drill("an earlier job of this run had --drill, and a run gets only one")
    elif has_used_wrapper():
        call_off_drill("the script uses seamark.Wrapper. To test its restart in process, use seamark fail")
    return Drill(run) if on_all_ranks(is_drill_due()) else None


class Drill:
    """The duty that holds a snapshot, and kills the last rank. It has to run after the other duties of a step."""

    def __init__(self, run: TrainingRun) -> None:
        self._run, self._victim = run, world_size() - 1
        self._held_step: int | None = None
        self._held_at = 0.0
        self._is_over = False

    def before_step(self, step: int) -> int:
        """Does what is due before ``step``, and returns the next step that needs the drill."""
        if self._is_over:
            return NEVER
        if self._held_step is None:
            return step + 1 if self._hold_snapshot(step) else NEVER
        steps = step - self._held_step
        if own_rank() == self._victim and is_time_to_kill(steps, time.monotonic() - self._held_at):
            self._kill_if_safe(step)
        # One step later than the kill, so that no other rank begins a snapshot while the last one dies.
        if steps > REPEATED:
            self._run.snapshots.holds.discard(HOLD)
            self._is_over = True
        return step + 1

    def _hold_snapshot(self, step: int) -> bool:
        """Holds the snapshot of ``step``, if there is a complete one. All ranks come to the same result."""
        run, snapshots = self._run, self._run.snapshots
        # The step of an earlier failure and the search for a bad step need snapshots of their own.
        is_early = step < max(run.first_step + FIRST_STEPS, snapshots.failed_step) or run.repeats_bad_step
        if is_early or not run.has_snapshot:
            return False
        snapshots.last_vote()
        if not snapshots.can_be_resumed:
            call_off_drill("the hosts can't keep a snapshot in memory")
            self._is_over = True
        if self._is_over or snapshots.confirmed_step != step:
            return False
        if cause := _what_snapshot_lacks():
            call_off_drill(f"snapshots lack {cause}")
        if not on_all_ranks(is_drill_due()):
            self._is_over = True
            return False
        snapshots.holds.add(HOLD)
        self._held_step, self._held_at = step, time.monotonic()
        if own_rank() == self._victim:
            tell_user(
                f"drill: within {REPEATED} steps, Seamark kills rank {self._victim} on purpose. The job then resumes "
                f"from its snapshot of step {step}, checks the repeated steps, and trains on"
            )
        return True

    def _kill_if_safe(self, step: int) -> None:
        snapshots = self._run.snapshots
        vote = snapshots.last_vote()
        if vote.leaves or has_sigterm() or is_job_interrupted():
            call_off_drill("the job was told to stop")
        elif vote.in_doubt:
            call_off_drill("a rank has had an internal error")
        elif vote.loop_ends or vote.other_step:
            call_off_drill("the loop has ended on some of the ranks")
        elif not snapshots.can_be_resumed or snapshots.confirmed_step < 0:
            call_off_drill("the hosts can't keep a snapshot in memory")
        if not is_drill_due():
            return
        if report_drill(rank=self._victim, step=step):
            os.kill(os.getpid(), signal.SIGKILL)
        call_off_drill("the agent has not answered, so the job might not be restarted", reported_step=step)
