"""The values of a daemon's metrics at one moment."""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Callable, Mapping, Sequence
from typing import TypeAlias

from msgspec import Struct

from seamarkd.metrics.catalogue import REASONS_SHOWN


class Distribution(Struct, frozen=True):
    """How many values were at most as large as each limit, and their sum. The last limit is infinite."""

    limits: tuple[float, ...]
    counts: tuple[int, ...]
    """Values between a limit and the one before."""
    total: float


class Histogram:
    """Counts values. ``limits`` rise; larger values are counted, too."""

    def __init__(self, limits: Sequence[float]) -> None:
        self._limits = (*limits, float("inf"))
        self._counts = [0] * len(self._limits)
        self._total = 0.0

    def add(self, value: float) -> None:
        """Counts a value."""
        self._counts[bisect_left(self._limits, value)] += 1
        self._total += value

    def read(self) -> Distribution:
        """What was counted so far."""
        return Distribution(self._limits, tuple(self._counts), self._total)


def most_frequent(counts: Mapping[str, int]) -> dict[str, int]:
    """The largest counts."""
    return dict(sorted(counts.items(), key=lambda item: -item[1])[:REASONS_SHOWN])


Value: TypeAlias = float | Distribution | Mapping[str, float] | Mapping[tuple[str, str], float]
"""The value of a metric. For a metric with labels, a mapping keyed by the label values."""
Reading: TypeAlias = dict[str, Value]
"""By the names in ``catalogue.py``."""
Finish: TypeAlias = Callable[[], Reading]
"""What is left to do when the event loop has told its part. It runs on another thread, and may wait for a disk."""
