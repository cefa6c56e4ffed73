"""What an agent reports about a stalled rank, on a simulated clock."""

from __future__ import annotations

import pytest

from seamark._protocol.messages import COMPUTES, ELSEWHERE, IN_COLLECTIVE, IN_DEBUGGER, STOPPED, Stall
from seamark._worker.activity.progress import Activity, OpenSection, Phase, Timeouts
from seamarkd.agent.actions.effort import Use, computes
from seamarkd.agent.rules.hang import HangWatch, Reading, judge_independent

LIMITS = Timeouts(hard=30.0, grace=5.0, idle=600.0, stepless=3600.0, deadlock=60.0)
IN_LOOP = Reading(Phase.WORKING, -1, 0, 5, 0, LIMITS, (), False, activity=Activity.ELSEWHERE, stopped_timeout=0.0)


class Rank:
    def __init__(self, reading=IN_LOOP):
        self.watch, self.reading, self.now, self.verdicts = HangWatch(), reading, 0.0, []
        self.watch.look(self.now, reading)

    def go(self, seconds, **changes):
        self.reading = self.reading._replace(**changes)
        for _ in range(int(2 * seconds)):
            self.now += 0.5
            self.verdicts += filter(None, [self.watch.look(self.now, self.reading)])
        stall = self.watch.stall(3, "train.py:9 in main", computes=self.reading.worked)
        return stall and (stall.activity, round(stall.seconds), round(stall.idle))


def test_a_short_pause_is_not_reported():
    assert Rank().go(5) is None


@pytest.mark.parametrize(
    ("changes", "expected"),
    [
        ({}, (ELSEWHERE, 90, 90)),
        ({"worked": True}, (COMPUTES, 90, 0)),
        ({"stopped": True}, (STOPPED, 90, 90)),
        ({"activity": Activity.COLLECTIVE}, (IN_COLLECTIVE, 90, 90)),
        ({"activity": Activity.COLLECTIVE, "worked": True}, (IN_COLLECTIVE, 90, 90)),
        ({"activity": Activity.DEBUGGER}, (IN_DEBUGGER, 90, 0)),
        ({"is_writing": True}, None),
        ({"sections": (OpenSection(1, 900.0, "download"),)}, None),
    ],
)
def test_a_stall_is_described_and_nobody_is_killed(changes, expected):
    rank = Rank()
    assert rank.go(90, **changes) == expected
    assert rank.verdicts == []


def test_only_the_time_inside_the_collective_counts_towards_a_deadlock():
    rank = Rank()
    rank.go(300)
    assert rank.go(10.5, activity=Activity.COLLECTIVE) == (IN_COLLECTIVE, 310, 10)


def test_batches_forward_passes_and_collectives_are_progress_for_hours():
    rank = Rank()
    reports = [rank.go(30.5, advances=count, activity=Activity.COLLECTIVE) for count in range(1, 250)]
    assert set(reports) == {(IN_COLLECTIVE, 30, 30)}
    assert rank.verdicts == []


def test_the_time_at_a_debuggers_prompt_counts_for_no_timeout():
    rank = Rank()
    rank.go(10, sections=(OpenSection(1, 20.0, "step"),))
    rank.go(5000, activity=Activity.DEBUGGER)
    assert rank.go(1, activity=Activity.ELSEWHERE) is None
    assert rank.verdicts == []


def test_a_rank_that_was_stalled_is_not_reported_while_it_writes():
    rank = Rank()
    assert rank.go(90) is not None
    assert rank.go(100, is_writing=True) is None


def test_a_thread_that_saves_often_does_not_hide_a_stall():
    rank = Rank()
    for _ in range(10):
        rank.go(10, is_writing=True)
        stall = rank.go(10, is_writing=False)
    assert stall == (ELSEWHERE, 100, 100)


@pytest.mark.parametrize(
    ("activity", "seconds", "is_ended"),
    [
        (ELSEWHERE, 599, False),
        (ELSEWHERE, 600, True),
        (IN_COLLECTIVE, 599, False),
        (IN_COLLECTIVE, 600, True),
        (COMPUTES, 3599, False),
        (COMPUTES, 3600, True),
        (IN_DEBUGGER, 9999, False),
    ],
)
def test_an_independent_rank_is_ended_after_its_wait_or_step_timeout(activity, seconds, is_ended):
    stall = Stall(0, activity, seconds, seconds, deadlock_timeout=60.0, wait_timeout=600.0, step_timeout=3600.0)
    assert (judge_independent([stall]) is not None) is is_ended
    assert judge_independent([stall, Stall(1)]) is None


def test_a_stopped_rank_is_also_named_outside_of_its_loop():
    rank = Rank(IN_LOOP._replace(phase=Phase.OUTSIDE, activity=Activity.UNOBSERVED))
    assert rank.go(100) is None
    assert rank.go(70.5, stopped=True) == (STOPPED, 70, 0)
    assert rank.verdicts == []


def test_a_stopped_rank_is_killed_if_it_has_a_timeout_for_that():
    rank = Rank()
    rank.go(3, stopped=True, stopped_timeout=2.0)
    assert [verdict.kind for verdict in rank.verdicts] == ["stopped"]


def test_a_section_between_two_looks_starts_the_timeout_outside_of_sections():
    rank = Rank(IN_LOOP._replace(timeouts=Timeouts(outside=2.0), activity=Activity.UNOBSERVED))
    rank.go(10)
    for number in range(1, 20):
        rank.go(1, last_section=number)
    assert rank.verdicts == []
    rank.go(2)
    assert [verdict.text for verdict in rank.verdicts] == ["it was in no section for 2.0 s (2 s are allowed)"]


@pytest.mark.parametrize(
    ("after", "spinning", "expected"),
    [
        ({"threads": {1: 0.0, 2: 0.6}, "disk": 500_000, "faults": 3000}, (), False),  # a logger's sampler
        ({"children": {7: 0.6}}, (), False),
        ({"waits_for_disk": True}, (), False),
        ({"threads": {1: 30.0, 2: 30.0}}, (1, 2), False),  # the driver and NCCL's proxy
        ({"threads": {1: 30.0}, "faults": 90_000}, (1,), True),
        ({"threads": {1: 0.0, 2: 6.0}}, (), True),
        ({"children": {7: 6.0}}, (), True),
        ({"ended_children": 6.0}, (), True),
        ({"disk": 300_000_000}, (), True),
    ],
)
def test_only_much_use_of_a_cpu_or_a_disk_is_computing(after, spinning, expected):
    before = Use({1: 0.0, 2: 0.0}, {}, 0, 0, False)
    assert computes(30.0, before, before._replace(**after), spinning) is expected
