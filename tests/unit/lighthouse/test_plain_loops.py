"""Hangs in loops outside of the wrapper, which have no iteration."""

from __future__ import annotations

from seamark._protocol.messages import Cause, FailureEvent, MemberFaulted
from support.lighthouse_bench import Bench


def idle(bench: Bench, *ranks: int) -> int:
    """Reports these ranks as idle, and returns how many hangs have been published."""
    for member in (f"job/{rank}" for rank in ranks):
        report = MemberFaulted("job", member, bench.incarnations[member], -1, Cause(kind="hang"), bench.now, 2.0)
        bench.do(bench.group.failures.faulted(bench.now, report))
    return len(bench.published(FailureEvent))


def test_a_hang_is_published_each_time_that_all_ranks_are_idle_together() -> None:
    bench = Bench()
    assert idle(bench, 0, 1, 2) == 0
    bench.now += 3.0
    assert idle(bench, 3) == 0
    assert idle(bench, 0, 1, 2) == 1
    assert idle(bench, 3) == 1
    assert idle(bench, 0, 1, 2) == 2
