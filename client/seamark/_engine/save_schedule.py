"""When a state is written to the disk. These rules are pure, and `TrainingRun` asks them at each vote.

The end of a loop and SIGTERM are saved whatever a rule says. How often snapshots are taken is in ``pacing.py``.
"""

from __future__ import annotations

from typing import NamedTuple, Protocol

from seamark._engine.intervals import LONGEST

LEAST_PATIENCE = 10.0
"""Seconds. A write is a problem of the job when the next one is due, but not before this."""

PATIENCE = 300.0
"""Seconds before an unfinished checkpoint write is reported as a problem, for rules that are not time-based."""


class SinceSave(NamedTuple):
    """What a rule decides by.

    Attributes:
        step: the steps that are done.
        saved_step: that of the last save, or the one with which this attempt began.
        seconds: since the last save began. It is 0 for ``call.live`` and ``fit``, whose ranks decide without a vote
            and have no common clock.
        interval: the seconds between saves that lose the least time (``intervals.py``).
    """

    step: int
    saved_step: int
    seconds: float
    interval: float = LONGEST


class SaveSchedule(Protocol):
    """A rule. One for ``track`` should stay due until the save begins, which may have to wait for a later snapshot."""

    def is_due(self, since: SinceSave) -> bool:
        """Whether to save now."""


class EverySeconds(NamedTuple):
    """So long after the last save; with None, after the best interval."""

    seconds: float | None

    def is_due(self, since: SinceSave) -> bool:
        return since.seconds >= (since.interval if self.seconds is None else self.seconds)


class EverySteps(NamedTuple):
    """So many steps after the last save."""

    steps: int

    def is_due(self, since: SinceSave) -> bool:
        return since.step - since.saved_step >= self.steps


class AtMultiples(NamedTuple):
    """At each multiple of a number of steps, so that a fault does not change which steps are saved."""

    steps: int

    def is_due(self, since: SinceSave) -> bool:
        return since.step % self.steps == 0 and since.step != since.saved_step


# The rule of each entry, made from the script's ``save_every`` or ``every``, or from SEAMARK_SAVE_EVERY.
FOR_TRACK = EverySeconds
FOR_LIVE = AtMultiples
FOR_FIT = EverySteps
FOR_AUTO_RESUME = EverySeconds


def patience(schedule: SaveSchedule) -> float:
    """The seconds after which a write that has not ended is reported."""
    seconds = schedule.seconds if isinstance(schedule, EverySeconds) else None
    return PATIENCE if seconds is None else max(seconds, LEAST_PATIENCE)
