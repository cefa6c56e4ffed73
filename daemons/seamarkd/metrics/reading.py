"""The values of a daemon's metrics at one moment."""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Callable, Mapping, Sequence

from msgspec import Struct

from seamarkd.metrics.catalogue import REASONS_SHOWN


class Distribution(Struct, frozen=True):
    """A histogram's bucket upper bounds, bucket counts and sum of values. The last bound is infinite."""

    limits: tuple[float, ...]
    counts: tuple[int, ...]
    """The number of values in each bucket (not cumulative)."""
    total: float


class Histogram:
    """Counts values in buckets with the ascending upper bounds ``limits``, plus an overflow bucket."""

    def __init__(self, limits: Sequence[float]) -> None:
        self._limits = (*limits, float("inf"))
        self._counts = [0] * len(self._limits)
        self._total = 0.0

    def add(self, value: float) -> None:
        """Counts a value."""
        self._counts[bisect_left(self._limits, value)] += 1
        self._total += value

    def read(self) -> Distribution:
        """Returns an immutable copy of the histogram's current state."""
        return Distribution(self._limits, tuple(self._counts), self._total)


def most_frequent(counts: Mapping[str, int]) -> dict[str, int]:
    """Returns the ``REASONS_SHOWN`` entries with the highest counts."""
    return dict(sorted(counts.items(), key=lambda item: -item[1])[:REASONS_SHOWN])


type Value = float | Distribution | Mapping[str, float] | Mapping[tuple[str, str], float]
"""The value of a metric. For a metric with labels, a mapping keyed by the label values."""
type Reading = dict[str, Value]
"""Metric values, keyed by the metric names in ``catalogue.py``."""
type Finish = Callable[[], Reading]
"""A callback that completes a metrics reading begun on the event loop.

It runs on another thread, so it may block on disk I/O.
"""
