"""The progress of a job's shards in a few words: ``shards 312/1000, 4.1/s, 2 min 50 s left``."""

from __future__ import annotations

from collections import deque
from collections.abc import Sequence

from seamark._protocol.messages import DatasetStatus

SAMPLES = 64
SAMPLE_INTERVAL = 1.0
"""The min seconds between samples. The rate is averaged over the last minute, or longer if shards are slow."""


class ShardProgress:
    """Estimates shard throughput and the remaining time from the shards completed while this command runs."""

    def __init__(self) -> None:
        self._done_before: dict[str, int] = {}
        """The number of shards of each data set that were already done when this command first saw it."""
        self._samples: deque[tuple[float, int]] = deque(maxlen=SAMPLES)
        """Pairs of a time and the number of shards completed by then, not counting ``_done_before``."""

    def text(self, now: float, datasets: Sequence[DatasetStatus]) -> str:
        """The progress at the time ``now``, in seconds; empty for a job without shards."""
        if not datasets:
            return ""
        for dataset in datasets:
            self._done_before.setdefault(dataset.name, dataset.done)
        done, total = sum(dataset.done for dataset in datasets), sum(dataset.total for dataset in datasets)
        new = done - sum(self._done_before.values())
        if not self._samples or (new > self._samples[-1][1] and now - self._samples[-1][0] >= SAMPLE_INTERVAL):
            self._samples.append((now, new))
        first_at, first_new = self._samples[0]
        failed = sum(dataset.quarantined + dataset.failed for dataset in datasets)
        parts = [f"shards {done}/{total}", f"{failed} failed" if failed else ""]
        if new > first_new and now > first_at:
            rate, left = (new - first_new) / (now - first_at), total - done - failed
            parts += [_rate(rate), f"{time_left(left / rate)} left" if left else ""]
        return ", ".join(part for part in parts if part)


def _rate(per_second: float) -> str:
    for factor, unit in ((1, "s"), (60, "min")):
        if per_second * factor >= 0.95:
            return f"{per_second * factor:.{1 if per_second * factor < 9.95 else 0}f}/{unit}"
    return f"{per_second * 3_600:.1f}/h"


def time_left(seconds: float) -> str:
    """Seconds in the two largest units, such as ``2 min 50 s``."""
    whole = max(1, round(seconds))
    for size, unit, part, smaller in ((86_400, "d", 3_600, "h"), (3_600, "h", 60, "min"), (60, "min", 1, "s")):
        if whole >= size:
            rest = whole % size // part
            return f"{whole // size} {unit}" + (f" {rest} {smaller}" if rest else "")
    return f"{whole} s"
