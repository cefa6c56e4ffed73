"""When a monitor starts its process again, and when it gives up."""

from __future__ import annotations

from typing import NamedTuple

MAX_RESTART_DELAY = 60.0
SHORT_LIFE = 60.0
"""Seconds. After a shorter life the next delay is twice as long."""
MAX_SHORT_LIVES = 10
"""Short lives in a row, after which the monitor gives up."""


class Lives(NamedTuple):
    """How many processes in a row lived for a short time."""

    short: int = 0

    def after(self, seconds: float) -> Lives:
        """The count after one more process, which lived this long."""
        return Lives(self.short + 1 if seconds < SHORT_LIFE else 0)

    @property
    def too_many(self) -> bool:
        """Whether to give up."""
        return self.short >= MAX_SHORT_LIVES

    def delay(self, first: float) -> float:
        """Seconds until the next start: doubled by each short life after the first."""
        return min(first * 2.0 ** max(0, self.short - 1), max(first, MAX_RESTART_DELAY))
