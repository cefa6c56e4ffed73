"""Hangs of a wrapped function with the default timeouts: the agents' and the lighthouse's rules on a virtual clock."""

from __future__ import annotations

import pytest

from seamark._protocol.messages import Cause, FailureEvent, MemberStalled
from seamark._worker.activity.progress import Activity, Phase
from seamark._worker.hangs.stall_timeouts import Pauses, StallSettings, stall_timeouts
from seamarkd.agent.rules.hang import HangWatch, Reading
from support.lighthouse_bench import WORLD, Bench

DEFAULTS = stall_timeouts(StallSettings.of_wrapper(..., ...), Pauses(), 0.0, uses_gpu=False)
AFTER_A_STEP = Reading(Phase.WORKING, 0, 0, 5, 0, DEFAULTS, (), False)
SLEEPS = AFTER_A_STEP._replace(activity=Activity.ELSEWHERE)
COMPUTES = SLEEPS._replace(worked=True)
IN_COLLECTIVE = AFTER_A_STEP._replace(activity=Activity.COLLECTIVE)
IN_DEBUGGER = AFTER_A_STEP._replace(activity=Activity.DEBUGGER)
UNPROTECTED = AFTER_A_STEP._replace(phase=Phase.OUTSIDE)


@pytest.fixture
def bench() -> Bench:
    bench = Bench()
    bench.join(*range(WORLD))
    return bench


def stall(bench: Bench, first: Reading, seconds: int, *, step: int = 5, ranks: int = WORLD) -> int | None:
    """Rank 0 does ``first``, and the others wait for it. Returns the second at which the job restarts, if it does."""
    watches = [HangWatch() for _ in range(ranks)]
    for second in range(seconds + 1):
        bench.said.clear()
        bench.now += 1.0
        for rank, watch in enumerate(watches):
            member = f"job/{rank}"
            reading = IN_COLLECTIVE if rank else first
            assert watch.look(bench.now, reading) is None, "the agent ends no rank"
            found = watch.stall(rank, "train.py:9 in main", computes=reading.worked)
            report = MemberStalled("job", member, bench.incarnations[member], bench.last[member], step, found)
            bench.group.failures.stalled(bench.now, report)
        bench.do(bench.group.failures.find_hang(bench.now))
        if bench.published(FailureEvent):
            return second
    return None


def test_a_pause_of_nine_minutes_is_shown_and_restarts_nothing(bench: Bench) -> None:
    assert stall(bench, SLEEPS, 540) is None
    wait = bench.group.quorum.stalls.shown
    assert (wait.text, wait.restarts_in) == ("rank 0 waits at train.py:9 in main", 60)
    assert stall(bench, SLEEPS, 540, step=6) is None


@pytest.mark.parametrize(
    ("first", "expected"),
    [(IN_COLLECTIVE, 60), (SLEEPS, 600), (COMPUTES, 3600), (IN_DEBUGGER, None), (UNPROTECTED, None)],
)
def test_a_hang_ends_the_iteration_after_the_timeout_of_its_kind(
    bench: Bench, first: Reading, expected: int | None
) -> None:
    assert stall(bench, first, 4000) == expected


def test_ranks_that_have_returned_do_not_hide_a_hang(bench: Bench) -> None:
    assert stall(bench, IN_COLLECTIVE, 100, ranks=2) is None
    bench.complete(2, 3)
    assert stall(bench, IN_COLLECTIVE, 100, ranks=2) == 60
    (event,) = bench.published(FailureEvent)
    assert (event.failure.kind, event.failure.iteration, event.failure.cause.kind) == ("faulted", 0, "hang")


def test_a_slow_step_costs_one_restart_and_keeps_its_time(bench: Bench) -> None:
    assert stall(bench, SLEEPS, 900) == 600
    bench.join(*range(WORLD))
    assert stall(bench, SLEEPS, 900) is None
    assert stall(bench, SLEEPS, 900, step=10) is None


def test_a_deadlock_at_another_step_gets_no_more_time(bench: Bench) -> None:
    for step in (5, 8, 2):
        assert stall(bench, IN_COLLECTIVE, 100, step=step) == 60
        bench.join(*range(WORLD))


def test_an_iteration_that_has_failed_does_not_hang(bench: Bench) -> None:
    bench.fault(0, Cause(kind="exception", text="ValueError"))
    assert stall(bench, IN_COLLECTIVE, 100) is None
    assert bench.group.quorum.stalls.shown is None


def test_a_hang_outside_the_wrapper_is_published_and_ends_no_iteration(bench: Bench) -> None:
    bench.fault(0, Cause(kind="hang", text="it has been in section 'save'"), iteration=-1)
    (event,) = bench.published(FailureEvent)
    assert event.failure.iteration == -1
    assert bench.group.quorum.incidents.current is None
