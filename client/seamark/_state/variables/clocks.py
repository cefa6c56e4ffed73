"""Keeps the script's timers running across a resume.

A repeated set-up reads the clock again, while the snapshot has durations since the first reading. Time would then seem
to run backwards. So each variable or attribute with such a reading gets the age that it had at the snapshot.
"""

from __future__ import annotations

import os
import re
import time
from collections.abc import Iterator, Sequence
from typing import Any

from seamark._base.proc import stat_fields
from seamark._state.variables import kinds
from seamark._state.variables.baseline import Baseline, Contents

CLOCKS = (time.time, time.monotonic)
"""On Linux, ``perf_counter`` is the monotonic clock."""
OF_A_TIME = re.compile(r"time|clock|(^|_)last_|(^|_)(t\d?|tic|start|started|begin|began|since|now|at|last)$", re.I)
"""Matches variable names that suggest a timestamp.

The value alone is not enough: soon after boot, the monotonic clock is as small as a loss.
"""
MOST_READINGS = 64

_restored: set[tuple[Any, float]] = set()
"""The readings that an earlier training loop has restored, with their clocks. They are older than the process."""


class ClockReadings:
    """The numbers in a baseline that may be readings of a clock."""

    def __init__(self, baseline: Baseline) -> None:
        self._baseline, self._readings = baseline, list(_readings_in(baseline))[:MOST_READINGS]

    def packed(self) -> list[tuple[Any, ...]]:
        """Returns the path, initial value and current age of each clock reading."""
        return [
            ((*holder.node.path, key), first, clock() - value)
            for (holder, key, first, clock), value in zip(self._readings, self.values(), strict=True)
            if value is not None
        ]

    def values(self) -> tuple[float | None, ...]:
        """Returns the present value of each clock reading, or None if the script has put something else there."""
        scopes, found = self._baseline.variables() if self._readings else {}, []
        for holder, key, _, _ in self._readings:
            node = holder.node
            values = kinds.contents(node.get(), holder.part) if node.parent else scopes.get(node.path[0], {})
            found.append(value if type(value := values.get(key)) is float else None)
        return tuple(found)

    def load(self, packed: Sequence[tuple[Any, ...]]) -> None:
        """Restores the age of each clock reading.

        A value that was identical in both processes' setup is not a clock reading, and is left unchanged.
        """
        saved = {path: (first, age) for path, first, age in packed}
        for holder, key, own, clock in self._readings:
            first, age = saved.get((*holder.node.path, key), (own, 0.0))
            if first == own:
                continue
            _restored.add((clock, value := clock() - age))
            if holder.node.parent:
                kinds.update(holder.node.get(), holder.part, {key: value})
            else:
                self._baseline.scopes.assign(holder.node.path[0], {key: value})


def _readings_in(baseline: Baseline) -> Iterator[tuple[Contents, str, float, Any]]:
    age = time.clock_gettime(time.CLOCK_BOOTTIME) - int(stat_fields("/proc/self/stat")[19]) / os.sysconf("SC_CLK_TCK")
    for holder in baseline.holders():
        for key, value in holder.first.items() if not holder.node.is_data_set else ():
            if type(value) is float and type(key) is str and value != round(value, 4) and OF_A_TIME.search(key):
                clocks = (clock for clock in CLOCKS if 0 <= clock() - value < age or (clock, value) in _restored)
                yield from ((holder, key, value, clock) for clock in clocks)
