"""The statistics of the benchmarks: ratios of paired measurements and their confidence intervals."""

from __future__ import annotations

import math
import random

import pytest

from harness.intervals import T_95, Estimate, estimate, excess, trimmed_mean


def test_the_trimmed_mean_leaves_out_a_fifth_at_either_end() -> None:
    assert trimmed_mean([100.0, 1.0, 2.0, 3.0, -50.0]) == 2.0
    assert trimmed_mean([1.0, 2.0, 6.0]) == 3.0


def test_each_start_gives_one_observation_and_ratios_are_averaged_symmetrically() -> None:
    assert excess([(0, 1.0, 2.0), (0, 2.0, 1.0), (1, 1.0, 1.1)]) == pytest.approx([0.0, 0.1])
    assert excess([(0, 1.0, 1.0), (0, 1.0, 1.5), (0, 2.0, 2.0)], sorted_middle) == pytest.approx([0.0])


def sorted_middle(values: list[float]) -> float:
    return sorted(values)[len(values) // 2]


def test_no_observation_gives_nan_and_a_single_one_an_infinite_interval() -> None:
    assert all(map(math.isnan, estimate([])))
    assert estimate([0.25]) == Estimate(0.25, -math.inf, math.inf)


def test_the_interval_follows_the_t_distribution() -> None:
    found = estimate([1.0, 2.0, 3.0])
    half = 4.303 * 1.0 / math.sqrt(3)
    assert found == pytest.approx((2.0, 2.0 - half, 2.0 + half))
    assert str(Estimate(0.004, -0.001, 0.009)) == "+0.40% (-0.10% to +0.90%)"


def test_the_interval_covers_the_true_value_in_95_percent_of_trials() -> None:
    chance = random.Random(1)
    held = sum(
        interval.low <= 0.0 <= interval.high
        for interval in (estimate([chance.gauss() for _ in range(10)]) for _ in range(2_000))
    )
    assert 0.93 < held / 2_000 < 0.97
    assert list(T_95) == sorted(T_95, reverse=True)
