"""Converts the snapshot interval into the steps at which the ranks vote and take a snapshot.

This module is pure: callers supply all timings. The ranks share no clock, so they follow rank 0's plan, which they
receive with each vote.
"""

from __future__ import annotations

import itertools
import math
from collections import deque
from collections.abc import Iterator
from statistics import median_low
from typing import NamedTuple

from seamark._base.job_settings import Overhead
from seamark._base.shortening import size_in_words
from seamark._storage.host_plan import FULL, Costs, HostPlan, Wishes, plan_for
from seamark._storage.host_plan import Failures as Failures

CREDIT = 2.0
"""Every step gets a snapshot until snapshots have cost this many seconds, so a short test repeats only one step."""
LEAST_CHARGE = 0.01
"""The seconds of `CREDIT` that a cheaper snapshot uses up. A run of hundreds of steps is no short test, and the check
of its resume needs more than one repeated step."""
VOTE_EVERY, MOST_STEPS_WITHOUT_VOTE = 1.0, 100
"""The maximum seconds and steps between votes while something is under way, such as a write or a verdict."""
BACK_OFF = 4
"""The factor by which the distance between votes grows."""
LONG_STEP = 2.0
"""A step that takes this many seconds, and five times the usual step time, probably includes an evaluation."""
MOST_EXTRAS = 4
"""The most snapshots in a row that are taken ahead of the interval."""
FOLLOWED_EPOCHS = 2
"""The number of initial epochs assumed to end with an evaluation and a checkpoint, until their period is known."""
REPORT_AFTER = 15.0
"""Seconds of training after which the cost is reported, if snapshots are so cheap that `CREDIT` still lasts."""
NEVER = 2**40


class StepPlan(NamedTuple):
    """The steps before which the ranks hold their next vote, and take their next snapshot."""

    vote: int = 0
    snapshot: int = 0


class Stretch(NamedTuple):
    """The steps between two votes: their count, total seconds and seconds in hooks, excluding snapshot time."""

    steps: int
    seconds: float
    in_hooks: float


class Recurrence:
    """Predicts the steps of an event that has one or a few periods."""

    def __init__(self) -> None:
        # Scripts test either `step % n` or `(step + 1) % n`.
        self._steps = deque([-1, 0], maxlen=4)

    def add(self, step: int) -> None:
        """Records that the event occurred at ``step``. A repeated step counts once."""
        if step > self._steps[-1]:
            self._steps.append(step)

    def __iter__(self) -> Iterator[int]:
        return (2 * later - earlier for earlier, later in itertools.combinations(self._steps, 2))


class Pacing:
    """Schedules one rank's votes and snapshots for a run. It is kept in host memory across restarts.

    Args:
        share: the ``max_overhead`` argument of `seamark.track`.

    Attributes:
        wishes, slots, outlives: as for `plan_for`.
        write_seconds: how long the latest checkpoint has taken.
        told: the kinds of warnings about the plan that the user has got.
        is_asked: whether a snapshot should come soon, ahead of its interval.
        is_in_last_epoch: as in ``LoopState``.
        mean_cost: the mean of `own_cost` over the ranks.
        is_provisional: whether the last snapshot was timed while staging buffers were still being allocated.
        is_reported: whether the log has the cost.
        has_probed: whether the speed of the disk was measured.
    """

    def __init__(self, share: Overhead) -> None:
        self.wishes, self.failures = Wishes(share), Failures()
        self.slots, self.outlives, self.write_seconds = FULL, True, 0.0
        self.told: set[object] = set()
        self.is_asked = self.is_in_last_epoch = self.is_reported = self.has_probed = self.is_provisional = False
        self.mean_cost = self._since_snapshot = self._trained = 0.0
        self._credit, self._extras, self._snapshots = CREDIT, float(MOST_EXTRAS), 0
        self._costs: deque[float] = deque(maxlen=3)
        self._stretches: deque[Stretch] = deque(maxlen=8)
        self._long_steps, self._checkpoints = Recurrence(), Recurrence()
        self._epochs = self._batches_left = self._votes_without_snapshot = 0
        self._end_of_epoch: tuple[int, ...] = ()

    @property
    def share(self) -> Overhead:
        """The user's ``max_overhead``."""
        return self.wishes.overhead

    @property
    def own_cost(self) -> float:
        """The seconds by which a snapshot delays this rank; 0 until two are timed, as early snapshots are slower."""
        return min(self._costs) if len(self._costs) > 1 else 0.0

    @property
    def cost(self) -> float:
        """The seconds by which a snapshot delays the training."""
        return max(self.own_cost, self.mean_cost)

    @property
    def step_seconds(self) -> float:
        """The time of a usual step, without its snapshot."""
        return max(median_low([each.seconds / each.steps for each in self._stretches] or [0.0]), 1e-6)

    @property
    def costs(self) -> Costs:
        """What the run has measured so far."""
        return Costs(self.cost, self.write_seconds, self._trained, self.step_seconds)

    @property
    def host_plan(self) -> HostPlan:
        """The intervals for the present room and costs."""
        return plan_for(self.slots, self.costs, self.failures, self.wishes, outlives=self.outlives)

    @property
    def interval(self) -> float:
        """The seconds between two snapshots, once the credit is used up."""
        return self.host_plan.snapshot_every

    @property
    def is_overdue(self) -> bool:
        """Whether the next snapshot has waited for longer than its interval."""
        return self.cost > 0 and self._since_snapshot > 2 * self.interval

    @property
    def snapshot_share(self) -> float:
        """The fraction of time spent on snapshots. The coordinator derives the snapshot interval from it."""
        return self.cost / (self.cost + max(self.interval, self.step_seconds))

    @property
    def overhead(self) -> float:
        """The fraction of time spent on snapshots and hooks at the current interval."""
        seconds, in_hooks = (
            sum(each.seconds for each in self._stretches),
            sum(each.in_hooks for each in self._stretches),
        )
        return self.snapshot_share + in_hooks / max(seconds, 1e-6)

    @property
    def is_measured(self) -> bool:
        """Whether `overhead` was measured in steady state, and so is representative of a long run."""
        if self.is_provisional:
            return False
        is_cheap = self._credit > 0 and self.own_cost * self._snapshots < CREDIT / 2
        if self.interval <= self.step_seconds or (is_cheap and self._trained >= REPORT_AFTER):
            return self._snapshots >= 12
        return self._votes_without_snapshot > len(self._stretches)

    @property
    def has_settled(self) -> bool:
        """Whether snapshots follow the interval, rather than every step."""
        return self.share is not None and self._credit <= 0

    @property
    def for_next_job(self) -> tuple[float, ...]:
        """The value of ``Metadata.pacing``."""
        return self.own_cost, self._credit, self.write_seconds

    def resume(self, saved: tuple[float, ...] | None) -> None:
        """Notes that the run has restored a state, whose ``Metadata.pacing`` is ``saved``.

        A new job continues with that cost and credit, so it need not take a snapshot in every step again.
        """
        self._since_snapshot = 0.0
        self.write_seconds = self.write_seconds or sum(saved[2:3] if saved else ())
        if saved and saved[0] and not self._costs:
            self._costs.extend([saved[0]] * 2)
            self._credit = saved[1]

    def add_cost(self, seconds: float) -> None:
        """Records a snapshot's duration. One-time costs, such as an import, are not charged against `CREDIT`."""
        self._costs.append(seconds)
        self._snapshots += 1
        self._credit -= max(self.own_cost, LEAST_CHARGE)

    def add_event(self, step: int, seconds: float, *, has_saved: bool) -> None:
        """Notes a step that has taken long, or in which the script has saved a checkpoint."""
        if seconds >= max(LONG_STEP, 5 * self.step_seconds):
            self._long_steps.add(step)
        if has_saved and self.share == "auto":
            self._checkpoints.add(step)
            self.is_asked = True

    def add_stretch(self, step: int, stretch: Stretch, batches_left: int | None) -> None:
        """Records the steps since the last vote.

        ``batches_left`` is the number of batches remaining in the epoch after the current batch.
        """
        self._stretches.append(stretch)
        self._since_snapshot += stretch.seconds
        self._trained += stretch.seconds
        earned = self.host_plan.extra_share * stretch.seconds / max(self.cost, 1e-6)
        self._extras = min(MOST_EXTRAS, self._extras + earned)
        self.failures = self.failures._replace(seconds=self.failures.seconds + stretch.seconds, is_stopped=False)
        if batches_left is not None:
            used, self._batches_left = self._batches_left - batches_left, batches_left
            self._epochs += used < 0
            if used > 0 and self._follows_epoch:
                last = step + batches_left * stretch.steps // used
                self._end_of_epoch = last, last + 1

    def plan(self, step: int, *, has_snapshot: bool, is_needed: bool = True) -> StepPlan:
        """Plans the next vote and snapshot after ``step``.

        ``is_needed`` is False if no restart could use a snapshot.
        """
        each_step = self.share is None or (is_needed and self._credit > 0)
        if has_snapshot:
            self._extras = max(0.0, self._extras - (not each_step and self._since_snapshot < 0.9 * self.interval))
            self._since_snapshot, self.is_asked = 0.0, False
        else:
            self._votes_without_snapshot += 1
        if each_step or not self._stretches:
            return StepPlan(step + 1, step + 1)
        due = step + max(1, math.ceil((self.interval - self._since_snapshot) / self.step_seconds))
        snapshot = min([due, *(extra for extra in self._extra_steps(step) if extra > step)]) if is_needed else NEVER
        return StepPlan(min(snapshot, step + min(self._steps_in(VOTE_EVERY), MOST_STEPS_WITHOUT_VOTE)), snapshot)

    def calm_vote(self, step: int, plan: StepPlan, longest: float) -> int:
        """Returns the step of the next vote in place of ``plan.vote``, if the vote at ``step`` shows nothing under way.

        ``longest`` bounds the seconds until then. A rank that needs a vote sooner, as after SIGTERM, rings the bell.
        """
        # The first votes measure the cost. Two in one epoch show where it ends.
        is_measuring = self._votes_without_snapshot <= len(self._stretches)
        seeks_end = self._batches_left > 0 and self._follows_epoch and max(self._end_of_epoch, default=0) < step
        if not self._stretches or is_measuring or seeks_end:
            return plan.vote
        seconds = min((BACK_OFF - 1) * self._since_snapshot, longest)
        return max(plan.vote, min(plan.snapshot, step + self._steps_in(seconds)))

    def _steps_in(self, seconds: float) -> int:
        last = self._stretches[-1]
        # The host may have run ahead of its GPU for a few steps, so the distance only grows by degrees.
        return max(1, min(int(seconds * last.steps / max(last.seconds, 1e-6)), BACK_OFF * last.steps))

    @property
    def _follows_epoch(self) -> bool:
        return self._epochs <= FOLLOWED_EPOCHS or self.is_in_last_epoch

    @property
    def has_extra(self) -> bool:
        """Whether a snapshot ahead of the interval is affordable."""
        return self._extras >= 1

    def _extra_steps(self, step: int) -> Iterator[int]:
        if self.has_extra and self.is_asked:
            yield step + 1
        if self.has_extra and self.share == "auto":
            yield from (*self._long_steps, *self._end_of_epoch, *(saving + 1 for saving in self._checkpoints))

    def summary(self, *, state: int, memory: int, saves: int, has_replicas: bool) -> str:
        """Returns the line for the log that gives Seamark's memory, disk and time overhead.

        ``state`` and ``memory`` are in bytes, and ``saves`` is the maximum number of checkpoints stored at once.
        """
        steps = max(1, math.ceil(self.interval / self.step_seconds))
        disk = f"checkpoints up to {size_in_words(saves * state)} of disk" if saves else "no disk"
        fault = "the loss of all replicas" if has_replicas else "a failure"
        return (
            f"the state has {size_in_words(state)}; snapshots take {size_in_words(memory)} of a host's memory, and "
            f"{disk}. A snapshot costs {1e3 * self.cost:.1f} ms. "
            f"Seamark takes {100 * self.overhead:.1f} % of the time in all, of which "
            f"{100 * (self.overhead - self.snapshot_share):.1f} % is for its hooks and collectives. "
            f"At the present pace, {fault} repeats up to {steps} step{'s' * (steps > 1)} "
            f"({steps * self.step_seconds:.1f} s)"
            + ". Snapshots get rarer while nothing fails. Evaluations, checkpoints and the last step add extra ones"
            * (self.share == "auto")
        )
