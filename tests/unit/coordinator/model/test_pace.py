"""When a job counts as slower, which rank is named, and when its host is suspect."""

from __future__ import annotations

import random

import pytest

from seamark._protocol.messages import Move, Slot, Slowness, StepTime
from seamarkd.coordinator.model.training.pace import LASTING, NEW_PACE_AFTER, POINTS, RECENT, Curve, JobPace
from seamarkd.views.pace import describe_slowness, has_changed
from support.proofs import seeds


def slots(*nodes: str) -> list[Slot]:
    return [Slot(f"job/{rank}", rank, 0, node, 0) for rank, node in enumerate(nodes)]


class Training:
    """Ranks that wait for each other in each step. Each one's work varies by ``spread``."""

    def __init__(self, *nodes: str, spread: float = 0.05, seed: int = 0) -> None:
        self.pace, self.now = JobPace(), 1e9
        self._spread, self._random = spread, random.Random(seed)
        self.pace.place(self.now, slots(*nodes))

    def steps(self, count: int, *work: float) -> list[Slowness | None]:
        """The verdict after each step."""
        found = []
        for _ in range(count):
            computes = [seconds * self._random.uniform(1 - self._spread, 1 + self._spread) for seconds in work]
            step = max(computes) + 0.05
            self.now += step
            for rank, seconds in enumerate(computes):
                self.pace.add(self.now, f"job/{rank}", [StepTime(step, seconds)])
            found.append(self.pace.judge(self.now))
        return found


@pytest.mark.parametrize("seed", seeds(5, 100))
def test_a_rank_that_becomes_half_as_slow_again_is_named_in_ten_steps_and_its_host_much_later(seed):
    job = Training(*"abcd", spread=0.1, seed=seed)
    assert job.steps(100, 1, 1, 1, 1) == [None] * 100
    began = job.now
    found = job.steps(RECENT, 1, 1, 1.5, 1)[-1]
    assert (found.rank, found.node, found.host_is_suspect) == (2, "c", False)
    assert began - 2 < found.since < began + 2
    assert found.usually_computes == pytest.approx(1, abs=0.1)
    assert has_changed(found)
    assert "cause" not in describe_slowness(found)
    assert not any(found.host_is_suspect for found in job.steps(int(LASTING / 2.2) - RECENT, 1, 1, 2, 1))
    later = job.steps(50, 1, 1, 2, 1)[-1]
    assert (later.host_is_suspect, later.since) == (True, found.since)
    assert "seamark drain c" in describe_slowness(later)
    assert job.steps(RECENT, 1, 1, 1, 1)[-1] is None


def test_a_host_whose_ranks_are_half_of_the_job_is_named():
    job = Training(*"aabb")
    job.steps(50, 1, 1, 1, 1)
    assert {found.node for found in job.steps(300, 1, 1, 2, 2)[RECENT:]} == {"b"}
    assert job.pace.slowness.host_is_suspect


def test_a_rank_that_has_always_had_more_work_is_named_but_not_blamed():
    found = Training(*"abc").steps(1_000, 1, 2, 1)[-1]
    assert (found.rank, found.since, found.host_is_suspect, has_changed(found)) == (1, -1, False, False)
    assert "uneven batches or pipeline stages" in describe_slowness(found)


def test_a_small_stage_that_slows_down_is_not_named_while_nobody_waits_for_it():
    job = Training(*"abc")
    job.steps(50, 1, 3, 1)
    assert {(found.rank, found.since) for found in job.steps(200, 2, 3, 1)} == {(1, -1)}


def test_a_job_that_is_slower_on_all_ranks_names_none_and_has_a_new_pace_in_the_end():
    job = Training(*"ab")
    job.steps(50, 1, 1)
    found = job.steps(100, 2, 2)[-1]
    assert (found.rank, round(found.step), round(found.usual_step)) == (-1, 2, 1)
    assert describe_slowness(found).endswith("no single rank is the cause")
    assert job.steps(int(NEW_PACE_AFTER / 2), 2, 2)[-1] is None


def test_on_a_single_node_the_rank_is_named_and_the_host_is_not_suspect():
    job = Training(*"aa")
    job.steps(50, 1, 1)
    found = job.steps(300, 1, 3)[-1]
    assert (found.rank, found.host_is_suspect) == (1, False)


def test_a_rank_alone_can_become_slower():
    job = Training("a")
    job.steps(50, 1)
    assert job.steps(RECENT, 2)[-1].since > 0


def test_a_difference_that_is_a_small_part_of_the_step_is_not_told():
    assert Training(*"ab").steps(50, 0.001, 0.004)[-1] is None


def test_a_rank_keeps_its_past_when_it_moves():
    job = Training(*"ab")
    job.steps(50, 1, 1)
    assert job.steps(200, 1, 2)[-1].host_is_suspect
    job.pace.place(job.now, slots(*"ac"))
    assert list(job.pace.moves) == [Move(job.now, "c")]
    found = job.steps(2 * RECENT, 1, 2)[-1]
    assert (found.node, round(found.usually_computes), found.host_is_suspect) == ("c", 1, False)


def test_a_job_with_fewer_ranks_is_not_compared_with_its_past():
    job = Training(*"abc")
    job.steps(50, 1, 1, 1)
    job.pace.place(job.now, slots(*"ab"))
    assert job.steps(50, 1.5, 1.5) == [None] * 50


@pytest.mark.parametrize("seed", seeds(1, 20))
def test_uneven_batches_seldom_name_a_rank_and_never_blame_a_host(seed):
    found = Training(*"abcdefgh", spread=0.8, seed=seed).steps(2_000, *[1] * 8)
    assert not any(one and one.host_is_suspect for one in found)
    assert sum(one is not None for one in found) < 60


def test_the_curve_of_a_long_job_stays_small_and_keeps_its_shape():
    curve = Curve()
    for second in range(20_000):
        curve.add(float(second), 1.0 if second < 10_000 else 2.0)
    assert POINTS / 2 <= len(curve.points) <= POINTS
    assert {point.value for point in curve.points if abs(point.at - 10_000) > 200} == {1.0, 2.0}
