"""When periodic timers fire: at multiples of their period, so that several share one wake-up.

A wake-up finds the CPU caches full of training data, and costs more than most of the work that follows. Timers
whose periods are multiples of each other fire together on one host, also in several processes. On other hosts the clock
started at another time, so a daemon does not hear from all nodes at once. The timers don't drift.
"""

from __future__ import annotations

import math

EARLY = 0.001
"""Part of a period by which a timer may fire too early and still counts as fired."""


def next_beat(now: float, period: float) -> float:
    """The next multiple of a period, in seconds of the monotonic clock."""
    return (math.floor(now / period + EARLY) + 1) * period
