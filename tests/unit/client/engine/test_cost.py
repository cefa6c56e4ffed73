"""The cost of snapshots, on a paper clock."""

from __future__ import annotations

import random
from types import SimpleNamespace

import pytest

from seamark._engine import pacing
from seamark._engine.cost import BRIEF_COPY, CREDIT, Allowance, SnapshotCost, StepDuration, summary
from seamark._engine.pacing import NextStep, Pacing

HUGE = BRIEF_COPY + 1


@pytest.fixture
def train(monkeypatch):
    """Makes steps of 1 s. Returns the pacing, and a text with an x for each snapshot, or a w if the step waits."""
    clock = SimpleNamespace(now=0.0, monotonic=lambda: clock.now)
    monkeypatch.setattr(pacing, "time", clock)

    def run(
        steps, standstill=lambda step: 0.005, slowdown=0.0, noise=0.0, share=0.02, memory=None, beside=HUGE, every=1
    ):
        paced, asked, taken, chance = Pacing(share, memory), NextStep(), "", random.Random(0)
        for step in range(steps):
            takes, waits = not asked.skips, asked.waits
            paced.begin_step(has_updated=(step - 1) % every == 0)
            with paced.standstill():
                clock.now += takes * standstill(step)
            if waits:
                with paced.comparison():
                    clock.now += 0.3
            asked = paced.count(takes and not waits, beside_step=beside)
            clock.now += chance.gauss(1.0, noise) + (takes - waits) * slowdown - 0.5 * (step % every > 0)
            taken += ".xw"[takes + waits]
        return paced, taken

    return run


def test_costly_snapshots_get_their_share_of_the_time_at_even_distances(train):
    _, taken = train(3_000, lambda step: 0.1, beside=0)
    assert taken.startswith("x" * int(CREDIT / 0.1))
    assert taken[-2_000:].count("x") == pytest.approx(400, abs=2)
    assert "xx" not in taken[100:]


def test_what_happens_once_is_no_cost(train):
    _, taken = train(500, lambda step: 30.0 if step % 100 == 0 else 0.005, beside=0)
    assert "." not in taken


@pytest.mark.parametrize("beside", [BRIEF_COPY, HUGE])
def test_a_copy_that_slows_the_step_down_is_found_through_noise(train, beside):
    paced, taken = train(3_000, slowdown=0.2, noise=0.03, beside=beside)
    assert paced.cost.seconds == pytest.approx(0.205, rel=0.15)
    assert taken[100:].count("x") * 0.205 / 2_900 == pytest.approx(0.02, rel=0.15)


def test_noise_alone_leaves_out_few_snapshots_and_never_two_in_a_row(train):
    _, taken = train(5_000, noise=0.05)
    assert taken.count(".") < 100
    assert ".." not in taken


@pytest.mark.parametrize("noise", [0.0, 0.01])
def test_with_a_brief_copy_each_step_gets_a_snapshot_and_the_comparisons_cost_little(train, noise):
    paced, taken = train(5_000, noise=noise, beside=BRIEF_COPY)
    assert paced.cost.is_compared
    assert "." not in taken
    assert taken.count("w") * 0.3 < 0.002 * 5_000


def test_the_summary_comes_also_between_frequent_faults(train, memory):
    assert [train(8, memory=memory)[0].is_time_for_summary() for _ in range(4)].count(True) == 1


def test_without_a_limit_no_step_is_left_out_for_a_comparison(train):
    assert "." not in train(200, slowdown=1.0, share=None)[1]


def test_the_debt_is_at_most_one_snapshot():
    allowance = Allowance(0.02)
    for _ in range(100):
        allowance.step(1.1, 0.1, has_snapshot=True)
    for _ in range(6):
        allowance.step(1.0, 0.1, has_snapshot=False)
    assert not allowance.is_used_up


def test_after_a_fault_neither_the_comparisons_nor_the_summary_come_again(train, memory):
    first, taken = train(20, memory=memory)
    assert (taken.count("."), first.is_time_for_summary(), first.is_time_for_summary()) == (5, True, False)
    second, taken = train(20, memory=memory)
    assert (taken.count("."), second.is_time_for_summary()) == (0, False)


@pytest.mark.parametrize(
    ("seconds", "copied", "end"),
    [
        (0.09, HUGE, "90.0 ms, in all 2.0 % of the time; a fault repeats up to 5 steps"),
        (0.005, HUGE, "5.0 ms, in all 0.5 % of the time; a fault repeats up to 1 step, rarely 2"),
        (0.005, BRIEF_COPY, "5.0 ms, in all 0.5 % of the time; a fault repeats up to 1 step"),
    ],
)
def test_the_summary(train, seconds, copied, end):
    cost = train(20, lambda step: seconds, beside=copied)[0].cost
    line = summary(cost, 0.02, state=2 * 10**9, memory=6 * 10**9, saves=4, has_replicas=False, copied=copied)
    sizes = "the state has 2.0 GB; snapshots take 6.0 GB of a host's memory, and saves up to 8.0 GB of disk"
    assert line == f"{sizes}; one costs {end}"


def test_the_summary_names_a_cost_that_the_noise_still_hides():
    cost = SnapshotCost()
    for more in (-1.0, 0.1, 0.5, 1.5, 2.5):
        cost.add(StepDuration(4.0 + more, 0.04, has_snapshot=True, has_updated=True))
        cost.add(StepDuration(4.0, 0.0, has_snapshot=False, has_updated=True))
    line = summary(cost, 0.02, state=1, memory=1, saves=0, has_replicas=False, copied=HUGE)
    assert "one costs 40.0 ms (perhaps 500 ms: the steps vary too much to tell yet)" in line


@pytest.mark.parametrize("every", [2, 3, 4])
def test_the_time_of_an_update_is_not_taken_for_that_of_a_snapshot(train, every):
    paced, taken = train(3_000, every=every)
    assert (paced.cost.seconds, taken.count(".") < 50) == (pytest.approx(0.005), True)
