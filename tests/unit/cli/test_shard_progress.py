"""What the progress line of a job with shards says."""

from __future__ import annotations

import pytest

from seamark._protocol.messages import DatasetStatus
from seamarkd.cli.run.shard_progress import ShardProgress, time_left


def dataset(done: int, total: int = 1_000, name: str = "a", **more: int) -> DatasetStatus:
    return DatasetStatus(**{"name": name, "total": total, "done": done, **dict.fromkeys(REST, 0), **more})  # type: ignore[arg-type]


REST = ("leased", "quarantined", "failed", "skipped")


def test_the_rate_counts_only_shards_that_were_done_while_the_command_watched() -> None:
    progress = ShardProgress()
    assert progress.text(0.0, []) == ""
    assert progress.text(0.0, [dataset(271)]) == "shards 271/1000"
    assert progress.text(10.0, [dataset(312)]) == "shards 312/1000, 4.1/s, 2 min 48 s left"
    later = [dataset(312), dataset(500, 600, "b")]
    assert progress.text(20.0, later) == "shards 812/1600, 2.0/s, 6 min 24 s left", "b's were done before"


def test_shards_that_failed_are_named_and_not_waited_for() -> None:
    progress = ShardProgress()
    progress.text(0.0, [dataset(0, 10)])
    assert progress.text(60.0, [dataset(6, 10, failed=1, quarantined=1)]) == "shards 6/10, 2 failed, 6.0/min, 20 s left"
    assert progress.text(90.0, [dataset(8, 10, failed=1, quarantined=1)]) == "shards 8/10, 2 failed, 5.3/min"


def test_the_rate_follows_the_recent_speed() -> None:
    progress = ShardProgress()
    for second in range(100):
        progress.text(float(second), [dataset(second * 100, 100_000)])
    for second in range(100, 300):
        text = progress.text(float(second), [dataset(10_000 + (second - 100), 100_000)])
    assert text.startswith("shards 10199/100000, 1.0/s, ")


@pytest.mark.parametrize(
    ("seconds", "text"),
    [
        (0.2, "1 s"),
        (59.4, "59 s"),
        (170, "2 min 50 s"),
        (180, "3 min"),
        (3_599.7, "1 h"),
        (7_300, "2 h 1 min"),
        (2e5, "2 d 7 h"),
    ],
)
def test_the_time_left_has_at_most_two_units(seconds: float, text: str) -> None:
    assert time_left(seconds) == text
