"""How long to wait before a restart, if the restarts before it brought no progress."""

from __future__ import annotations

IMMEDIATE = 5
"""The number of consecutive restarts allowed without backoff. Most faults are gone after the first restart."""
FIRST = 0.1
LONGEST = 5.0
"""The maximum backoff in seconds. It is shorter than the time that the other ranks wait for a replacement."""
SHORT_LIFE = 60.0
"""Seconds after which an iteration counts as progress, even if the job never calls ``ping()``."""


def pause(restarts: int) -> float:
    """Returns the backoff in seconds after ``restarts`` consecutive restarts without progress."""
    if restarts <= IMMEDIATE:
        return 0.0
    return float(min(LONGEST, FIRST * 2.0 ** min(restarts - IMMEDIATE - 1, 60)))
