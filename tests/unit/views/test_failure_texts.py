"""Failures and other events as people read them."""

from __future__ import annotations

from seamark.protocol.messages import (
    Replica,
)
from seamarkd.views.failures import describe_event
from support.events import lost, quorum, recovered, replica_lost, replica_quorum


def test_sentences() -> None:
    assert describe_event(lost(1)) == "rank 2 on node-a lost: killed by SIGKILL (iteration 3)"
    assert describe_event(quorum(1)) == "quorum: iteration 4, 0 ranks, restart 4"
    assert describe_event(replica_lost()) == "r7 lost: heartbeat timeout"
    assert describe_event(recovered(1)) == "r7 is back"
    taking_part = [Replica(f"r{number}", "i", "", "", 5 + number, 1) for number in range(2)]
    assert describe_event(replica_quorum(taking_part[:1])) == "quorum: 1 replica at step 5: r0"
    assert describe_event(replica_quorum(taking_part)) == "quorum: 2 replicas at steps 5 to 6: r0, r1"
