"""The rule that acts on evidence and waits on suspicion, on a simulated clock."""

from __future__ import annotations

import pytest

from seamark._protocol.messages import (
    COMPUTES,
    ELSEWHERE,
    IN_COLLECTIVE,
    IN_DEBUGGER,
    SILENT_HOST,
    STOPPED,
    WORKS,
    Slot,
    Stall,
    Wait,
)
from seamarkd.common.waits import JobWaits, judge
from seamarkd.views.protection import describe_wait
from seamarkd.views.text import time_of_day

NEVER = -1.0
SLOTS = [Slot(f"job/{rank}", rank, rank, "node", 0) for rank in range(2)]


def stall(rank, activity, seconds, *, line="", timeouts=(60.0, 600.0, 3600.0)):
    return Stall(rank, activity, seconds, 0.0 if activity == COMPUTES else seconds, line, *timeouts)


def judged(seconds, *activities, **fields):
    return judge([stall(rank, one, seconds, **fields) for rank, one in enumerate(activities)], {}, 30.0, {})


@pytest.mark.parametrize(
    ("activities", "kind", "timeout"),
    [
        ((IN_COLLECTIVE, IN_COLLECTIVE), IN_COLLECTIVE, 60),
        ((IN_COLLECTIVE, ELSEWHERE), ELSEWHERE, 600),
        ((ELSEWHERE,), ELSEWHERE, 600),
        ((IN_COLLECTIVE, STOPPED), STOPPED, 600),
        ((IN_COLLECTIVE, COMPUTES), COMPUTES, 3600),
        ((ELSEWHERE, COMPUTES), COMPUTES, 3600),
        ((IN_COLLECTIVE, IN_DEBUGGER), IN_DEBUGGER, None),
        ((WORKS, STOPPED), STOPPED, None),
    ],
)
def test_each_kind_of_stall_has_its_timeout(activities, kind, timeout):
    wait = judged(45.0, *activities).wait
    assert (wait.kind, wait.restarts_in) == (kind, NEVER if timeout is None else timeout - 45.0)


@pytest.mark.parametrize("other", [IN_COLLECTIVE, ELSEWHERE, COMPUTES, WORKS])
def test_a_job_with_a_rank_that_works_does_not_hang(other):
    assert judged(1e6, WORKS, other) is None


def test_the_rank_that_has_waited_for_the_shortest_time_decides():
    found = judge([stall(0, IN_COLLECTIVE, 500.0), stall(1, IN_COLLECTIVE, 1.0)], {}, 30.0, {})
    assert found.wait.restarts_in == 59.0
    assert not found.is_shown


def test_the_rank_with_the_longest_timeout_decides():
    ranks = [stall(0, IN_COLLECTIVE, 700.0, timeouts=(60.0, 2000.0, 3600.0)), stall(1, ELSEWHERE, 700.0)]
    assert judge(ranks, {}, 30.0, {}).wait.restarts_in == 1300.0


@pytest.mark.parametrize("activity", [IN_COLLECTIVE, ELSEWHERE, COMPUTES, STOPPED])
def test_without_timeouts_a_stall_is_only_named(activity):
    found = judged(1e6, activity, activity, timeouts=(0.0, 0.0, 0.0))
    assert (found.wait.restarts_in, found.is_shown) == (NEVER, True)


@pytest.mark.parametrize("activity", [IN_COLLECTIVE, ELSEWHERE])
def test_a_short_step_timeout_also_ends_a_wait(activity):
    assert judged(4.0, activity, timeouts=(60.0, 600.0, 10.0)).deadline == ("SEAMARK_STEP_TIMEOUT", 10.0, 4.0)


def test_a_rank_is_named_after_a_minute_with_its_line_and_the_deadline():
    def at(seconds):
        ranks = [stall(0, IN_COLLECTIVE, seconds), stall(1, ELSEWHERE, seconds, line="train.py:41 in upload")]
        return judge(ranks, {}, 30.0, {})

    assert not at(59.0).is_shown
    assert at(60.0).is_shown
    assert describe_wait(at(60.0).wait, 1000.0) == (
        "no progress for 60 s: rank 1 waits at train.py:41 in upload. Seamark waits until "
        f"{time_of_day(1540.0)} (9 min more; SEAMARK_WAIT_TIMEOUT sets the limit), and then restarts the job"
    )


def test_a_deadlock_names_the_odd_rank_first():
    ranks = [stall(rank, IN_COLLECTIVE, 40.0, line="a.py:2" if rank == 2 else "a.py:9") for rank in range(4)]
    assert judge(ranks, {}, 30.0, {}).wait.text == (
        "rank 2 waits in a collective or for its GPU at a.py:2, "
        "and ranks 0, 1, 3 wait in a collective or for their GPUs at a.py:9"
    )


def test_a_silent_host_comes_before_the_ranks_that_wait_for_it():
    found = judge([stall(0, IN_COLLECTIVE, 100.0), Stall(1)], {"b": 12.0}, 30.0, {})
    assert found.wait == Wait(SILENT_HOST, "node b is silent", 12.0, 18.0, "SEAMARK_HOST_TIMEOUT")
    assert found.is_shown


class Job:
    """Reports stalls of two ranks to a `JobWaits`, and restarts as the coordinator does."""

    def __init__(self, timeouts=(60.0, 600.0, 3600.0)):
        self.waits, self.timeouts = JobWaits(), timeouts

    def stall(self, step, seconds, activity=ELSEWHERE):
        """Stalls after `step` steps for at most `seconds`. Returns after how many the job was restarted, or None."""
        members = [slot.member for slot in SLOTS]
        for now in range(0, seconds + 1, 20):
            stalls = {slot.member: [stall(slot.rank, activity, now, timeouts=self.timeouts)] for slot in SLOTS}
            self.waits.report(now, members, stalls)
            if (deadline := self.waits.judge(now, SLOTS, step, 30.0).deadline).left <= 0:
                self.waits.hung(step, deadline)
                self.waits.forget_reports()
                return now
        self.waits.report(seconds, members, {})
        assert self.waits.judge(seconds, SLOTS, step + 1, 30.0) is None
        assert self.waits.shown is None
        return None


def test_a_step_that_stalls_again_gets_six_times_as_long_and_so_do_later_ones():
    job = Job()
    assert [job.stall(7, 900), job.stall(7, 900), job.stall(14, 900), job.stall(21, 9000)] == [600, None, None, 3600]


def test_an_extended_timeout_is_explained():
    job = Job()
    job.stall(7, 900)
    job.waits.report(0.0, ["job/0", "job/1"], {f"job/{rank}": [stall(rank, ELSEWHERE, 700.0)] for rank in range(2)})
    job.waits.judge(0.0, SLOTS, 7, 30.0)
    assert job.waits.shown.text.startswith("ranks 0, 1 wait. The limit is extended")
    assert job.waits.shown.restarts_in == 2900.0


def test_a_hang_that_does_not_repeat_changes_no_timeout():
    job = Job()
    assert [job.stall(7, 900), job.stall(7, 100), job.stall(14, 900)] == [600, None, 600]


def test_the_steps_before_the_one_that_stalled_keep_their_timeout():
    job = Job()
    assert [job.stall(7, 900), job.stall(5, 900)] == [600, 600]


def test_the_first_step_of_a_process_may_compute_without_a_limit():
    assert judged(1e6, COMPUTES, timeouts=(60.0, 600.0, 3600.0, True)).wait.restarts_in == NEVER


@pytest.mark.parametrize("is_first_step", [False, True])
def test_repeated_extensions_end_at_the_step_timeout(is_first_step):
    job = Job((60.0, 600.0, 3600.0, is_first_step))
    assert [job.stall(7, 9000, IN_COLLECTIVE) for _ in range(5)] == [60, 360, 2160, 3600, 3600]


def test_the_report_of_a_node_that_has_fallen_silent_proves_nothing():
    waits = JobWaits()
    waits.report(0.0, ["job/0"], {"job/0": [stall(0, IN_COLLECTIVE, 70.0)]})
    waits.report(10.0, ["job/1"], {"job/1": [stall(1, IN_COLLECTIVE, 70.0)]})
    assert waits.judge(10.0, SLOTS, 7, 30.0) is None
