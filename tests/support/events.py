"""Events of the lighthouse about the job ``j``."""

from __future__ import annotations

from typing import Literal

from seamark._protocol.messages import (
    REPLICAS,
    Cause,
    Failure,
    FailureEvent,
    QuorumEvent,
    RecoveredEvent,
    Replica,
    ReplicaQuorumEvent,
)


def lost(sequence: int, epoch: int = 1, at: float = 1.0) -> FailureEvent:
    cause = Cause(kind="signal", status=9, text="killed by SIGKILL\nmore")
    failure = Failure("lost", "j/2", "i", 2, "node-a", 3, cause, -1.0, at, at, "agent")
    return FailureEvent("j", "ranks", epoch, sequence, failure)


def quorum(sequence: int, epoch: int = 1) -> QuorumEvent:
    return QuorumEvent("j", "ranks", epoch, sequence, 1, 0, 4, 4, [], 2.0, 3, [])


def recovered(sequence: int) -> RecoveredEvent:
    return RecoveredEvent("j", REPLICAS, 1, sequence, "r7", "i")


def replica_lost(kind: Literal["heartbeat", "left"] = "heartbeat") -> FailureEvent:
    cause = Cause(kind=kind, text="heartbeat timeout\nmore" if kind == "heartbeat" else "the end")
    failure = Failure("lost", "r7", "i", -1, "", -1, cause, -1.0, 1.0, 1.0, "heartbeat timeout")
    return FailureEvent("j", REPLICAS, 1, 3, failure)


def replica_quorum(taking_part: list[Replica]) -> ReplicaQuorumEvent:
    return ReplicaQuorumEvent("j", REPLICAS, 1, 4, 9, taking_part, "all there")
