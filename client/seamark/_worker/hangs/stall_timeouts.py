"""Chooses the hang timeouts of a tracked loop or a wrapped function, from the settings and from the run's history.

A timeout that the user has set applies exactly. A default grows with the pauses that the run has had, because a pause
that has ended once is probably healthy the next time, too. This module does no I/O.
"""

from __future__ import annotations

import statistics
from collections import deque
from collections.abc import Mapping
from datetime import timedelta
from types import EllipsisType
from typing import NamedTuple

from seamark._base.job_settings import DEADLOCK_TIMEOUT, STEP_TIMEOUT, WAIT_TIMEOUT
from seamark._worker.activity.progress import Timeouts
from seamark._worker.hangs.timeouts import limit

DEADLOCK, WAIT = 60.0, 600.0
"""The shortest default timeouts in seconds: for ranks that all wait in collectives, and for a rank that is idle."""
STEP = 3600.0
"""The shortest default timeout in seconds for a rank that computes."""
USUAL_STEPS, LONGEST_PAUSES = 10, 5
"""The multiples of the usual step and of the longest pause below which these two defaults never fall."""
STEPS_KEPT = 9


class StallSettings(NamedTuple):
    """The timeouts that the user has set, in seconds: 0.0 for no limit, and None for the default."""

    deadlock: float | None = None
    wait: float | None = None
    step: float | None = None

    @classmethod
    def read(cls, environ: Mapping[str, str]) -> StallSettings:
        """Reads the settings.

        Raises:
            ValueError: a variable is invalid.
        """
        return cls(DEADLOCK_TIMEOUT.read(environ), WAIT_TIMEOUT.read(environ), STEP_TIMEOUT.read(environ))

    @classmethod
    def of_wrapper(
        cls, idle: float | timedelta | EllipsisType | None, step: float | timedelta | EllipsisType | None
    ) -> StallSettings:
        """Converts the wrapper's ``idle_timeout`` and ``step_timeout``, which are ``...`` if they are not given.

        Raises:
            ValueError: a timeout is not above 0.
        """
        if idle is None:
            return cls(0.0, 0.0, 0.0)
        idle_seconds = None if idle is ... else limit(idle)
        step_seconds = None if step is ... else limit(step)
        return cls(idle_seconds, idle_seconds, step_seconds)

    def merged(self, other: StallSettings) -> StallSettings:
        """Returns the timeouts that either has set. Where both have, the longer one applies."""
        return StallSettings(*map(_longer, self, other))


def _longer(first: float | None, second: float | None) -> float | None:
    given = [timeout for timeout in (first, second) if timeout is not None]
    return 0.0 if 0.0 in given else max(given, default=None)


class Pauses:
    """The times that this process has needed for its steps, and the longest pause of its run.

    Attributes:
        longest: the longest time in seconds without a step, batch, forward pass or collective. Checkpoints store it.
    """

    def __init__(self) -> None:
        self.longest = 0.0
        self._steps: deque[float] = deque(maxlen=STEPS_KEPT)

    def add_step(self, seconds: float) -> None:
        """Records the duration of a step."""
        self._steps.append(seconds)

    def forget_steps(self) -> None:
        """Makes the next step count as the first one, because it has to connect the ranks again."""
        self._steps.clear()

    def add_pause(self, seconds: float) -> None:
        """Records a pause that has ended."""
        self.longest = max(self.longest, seconds)

    @property
    def usual_step(self) -> float | None:
        """The median duration of the latest steps in seconds; None before the first step."""
        return statistics.median_low(self._steps) if self._steps else None


PAUSES = Pauses()


def stall_timeouts(settings: StallSettings, pauses: Pauses, group_timeout: float, *, uses_gpu: bool) -> Timeouts:
    """Returns a rank's timeouts. ``group_timeout`` is the one that the script gave its process groups, or 0.0."""
    deadlock, wait, step = settings
    if wait is None:
        wait = max(WAIT, LONGEST_PAUSES * pauses.longest, group_timeout)
    if deadlock is None and uses_gpu and pauses.usual_step is None:
        # In the first step NCCL connects the ranks inside their collectives, which takes minutes in a large job.
        deadlock = WAIT
    elif deadlock is None:
        deadlock = max(DEADLOCK, USUAL_STEPS * (pauses.usual_step or 0.0))
    if step is None:
        step = max(STEP, wait, deadlock) if wait else 0.0
    return Timeouts(idle=wait, stepless=step, deadlock=deadlock)
