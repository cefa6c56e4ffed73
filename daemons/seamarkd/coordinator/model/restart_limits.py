"""Limits the restarts of a job: so many within a rolling hour without a new checkpoint."""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Iterable

WINDOW = 3_600.0


class RestartBudget:
    """The restarts that a job has left.

    Args:
        limit: restarts allowed within the window.
        spent: times of earlier restarts, the oldest first.
        window: seconds for which a restart counts.
    """

    def __init__(self, limit: int, spent: Iterable[float] = (), window: float = WINDOW) -> None:
        self.limit = limit
        self._window = window
        self._spent: deque[float] = deque(spent, maxlen=limit + 1)

    @property
    def spent(self) -> list[float]:
        """Times of the restarts that may still count, the oldest first."""
        return list(self._spent)

    def remaining(self, now: float) -> int:
        """The number of restarts left now."""
        while self._spent and now - self._spent[0] >= self._window:
            self._spent.popleft()
        return max(0, self.limit - len(self._spent))

    def spend(self, now: float) -> bool:
        """Counts a restart. False if none is left."""
        if self.remaining(now) == 0:
            return False
        self._spent.append(now)
        return True

    def renew(self, until: float = math.inf) -> bool:
        """Forgets restarts before a checkpoint at time ``until``, by default now. False if there were none."""
        before = len(self._spent)
        while self._spent and self._spent[0] <= until:
            self._spent.popleft()
        return len(self._spent) < before
