"""The monitor's restart backoff, and its limit on consecutive early exits."""

from __future__ import annotations

from typing import NamedTuple

MAX_RESTART_DELAY = 60.0
SHORT_LIFE = 60.0
"""A process that exits within this many seconds counts as short-lived, which increases the restart delay."""
MAX_SHORT_LIVES = 10
"""The number of consecutive short-lived processes after which the monitor gives up."""


class Lives(NamedTuple):
    """Counts consecutive short-lived processes, for the restart backoff."""

    short: int = 0

    def after(self, seconds: float) -> Lives:
        """Returns the updated count after a process that ran for ``seconds`` has exited."""
        return Lives(self.short + 1 if seconds < SHORT_LIFE else 0)

    @property
    def too_many(self) -> bool:
        """Whether the limit of consecutive short-lived processes is reached, so that the monitor gives up."""
        return self.short >= MAX_SHORT_LIVES

    def delay(self, first: float) -> float:
        """Returns the restart delay in seconds, which doubles with each short-lived process after the first."""
        return min(first * 2.0 ** max(0, self.short - 1), max(first, MAX_RESTART_DELAY))
