"""Counts the messages that a daemon rejected, by reason, and remembers the last time of each.

With the time, ``seamark status`` shows an old rejection without a warning.
"""

from __future__ import annotations

import time
from collections import Counter
from collections.abc import Iterable


class Tally(Counter[str]):
    """Counts rejections by reason, and records when each reason last occurred."""

    def __init__(self) -> None:
        super().__init__()
        self.last: dict[str, float] = {}
        """Maps each reason to the ``time.monotonic()`` of its latest rejection."""

    def __setitem__(self, reason: str, count: int) -> None:
        super().__setitem__(reason, count)
        self.last[reason] = time.monotonic()


def counts(tallies: Iterable[Tally]) -> dict[str, int]:
    """The sums of several tallies, by reason."""
    return dict(sum(tallies, Counter()))


def ages(now: float, tallies: Iterable[Tally]) -> dict[str, float]:
    """Seconds since the last rejection in any of the tallies, by reason."""
    found: dict[str, float] = {}
    for tally in tallies:
        for reason, at in tally.last.items():
            age = max(0.0, now - at)
            found[reason] = min(found.get(reason, age), age)
    return found
