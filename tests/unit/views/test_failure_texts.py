"""Failures and other events as people read them."""

from __future__ import annotations

from msgspec.structs import replace

from seamark._protocol.messages import (
    Cause,
    Replica,
)
from seamarkd.common.worker_exits import exit_cause
from seamarkd.views.events import describe_event
from seamarkd.views.failures import first_check
from support.events import lost, quorum, recovered, replica_lost, replica_quorum


def test_each_kind_of_event_is_described_in_one_line() -> None:
    assert describe_event(lost(1)) == "rank 2 on node-a lost: killed by SIGKILL (iteration 3)"
    assert describe_event(quorum(1)) == "quorum: iteration 4, 0 ranks, restart 4"
    assert describe_event(replica_lost()) == "r7 lost: heartbeat timeout"
    assert describe_event(recovered(1)) == "r7 is back"
    taking_part = [Replica(f"r{number}", "i", "", "", 5 + number, 1) for number in range(2)]
    assert describe_event(replica_quorum(taking_part[:1])) == "quorum: 1 replica at step 5: r0"
    assert describe_event(replica_quorum(taking_part)) == "quorum: 2 replicas at steps 5 to 6: r0, r1"


def test_a_cause_outside_of_the_script_comes_with_advice_on_what_to_check() -> None:
    def check(cause: Cause, detector: str = "exit status") -> str:
        failure = lost(1).failure
        return first_check(replace(failure, node="gpu-07", cause=cause, detector=detector))

    assert "dmesg on gpu-07" in check(exit_cause(-9))
    assert check(exit_cause(-9, oom_kill=True)) == "", "the cause says it already"
    assert "dmesg" not in check(exit_cause(-15))
    assert "PYTHONFAULTHANDLER" in check(exit_cause(-11))
    assert "whether gpu-07 is back" in check(Cause(kind="node"), "missed heartbeats")
    assert check(Cause(kind="node", text="drains"), "agent") == check(exit_cause(1)) == ""
