"""`Allowance`, which keeps optional work within a share of the time. This module is pure: callers supply the times."""

from __future__ import annotations


class Allowance:
    """The seconds that optional work may still take. They grow with the time, up to ``most``.

    Args:
        share: the fraction of the time that the work may take in the long run.
        most: the seconds that it may take at once, and has at the start.
        now: the present time, in seconds.
    """

    def __init__(self, share: float, most: float, now: float) -> None:
        self._share = share
        self._most = most
        self._left = most
        self._counted_at = now

    def has_time(self, now: float) -> bool:
        """Returns whether the work may be done once more."""
        return self._left_at(now) > 0

    def charge(self, seconds: float, now: float) -> None:
        """Records that the work has taken ``seconds``."""
        self._left = self._left_at(now) - seconds
        self._counted_at = now

    def _left_at(self, now: float) -> float:
        return min(self._most, self._left + self._share * (now - self._counted_at))
