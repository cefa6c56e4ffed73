"""Pure rules for when a checkpoint is due, which a run evaluates at each vote or commit.

The state is saved at the end of a loop and on SIGTERM regardless of the rule. For the snapshot interval, see
``pacing.py``.
"""

from __future__ import annotations

from typing import NamedTuple, Protocol

from seamark._storage.host_plan import LONGEST_AT_FIRST

LEAST_PATIENCE = 10.0
"""Minimum seconds before an unfinished write is reported. It is normally reported when the next one is due."""

PATIENCE = 300.0
"""Seconds before an unfinished checkpoint write is reported as a problem, for rules that are not time-based."""


class SinceSave(NamedTuple):
    """The progress since the last checkpoint, which is the input of a `SaveSchedule`.

    Attributes:
        step: the steps that are done.
        saved_step: the step of the last checkpoint, or the step at which this attempt started.
        seconds: since the last save ended. It is 0 for ``call.live``, whose ranks decide without a vote and have no
            common clock.
        interval: the seconds between saves that lose the least time (``host_plan.py``).
    """

    step: int
    saved_step: int
    seconds: float
    interval: float = LONGEST_AT_FIRST


class SaveSchedule(Protocol):
    """Decides when a checkpoint is due.

    A rule for ``track`` should stay due until the save starts, since the save may have to wait for a later snapshot.
    """

    def is_due(self, since: SinceSave) -> bool:
        """Whether to save now."""


class EverySeconds(NamedTuple):
    """Saves ``seconds`` after the end of the previous checkpoint, or at the optimal interval if ``seconds`` is None."""

    seconds: float | None

    def is_due(self, since: SinceSave) -> bool:
        return since.seconds >= (since.interval if self.seconds is None else self.seconds)


class EverySteps(NamedTuple):
    """Saves ``steps`` steps after the previous checkpoint."""

    steps: int

    def is_due(self, since: SinceSave) -> bool:
        return since.step - since.saved_step >= self.steps


class AtMultiples(NamedTuple):
    """Saves at every multiple of ``steps``, so that a failure does not change which steps are saved."""

    steps: int

    def is_due(self, since: SinceSave) -> bool:
        return since.step % self.steps == 0 and since.step != since.saved_step


# The rule of each entry, made from the script's ``save_every`` or ``every``, or from SEAMARK_SAVE_EVERY.
FOR_TRACK = EverySeconds
FOR_LIVE = AtMultiples
FOR_FIT = EverySteps
FOR_AUTO_RESUME = EverySeconds


def patience(schedule: SaveSchedule) -> float:
    """Returns the seconds after which an unfinished checkpoint write is reported as a problem."""
    seconds = schedule.seconds if isinstance(schedule, EverySeconds) else None
    return PATIENCE if seconds is None else max(seconds, LEAST_PATIENCE)
