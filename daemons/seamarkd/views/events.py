"""Descriptions of the lighthouse's events: what happened, and when."""

from __future__ import annotations

from seamark._base.shortening import listed
from seamark._protocol.messages import (
    CompletedEvent,
    Event,
    FailureEvent,
    QuorumEvent,
    RecoveredEvent,
    ReplicaQuorumEvent,
)
from seamarkd.common.counts import counted
from seamarkd.views.failures import describe


def published_at(event: Event) -> float:
    """When an event was published, in the lighthouse's monotonic seconds; -1.0 if the event has no time."""
    match event:
        case FailureEvent():
            return event.failure.published_at
        case QuorumEvent():
            return event.answered_at
        case CompletedEvent() | RecoveredEvent() | ReplicaQuorumEvent():
            return -1.0


def describe_event(event: Event) -> str:
    """An event of the lighthouse in one line."""
    match event:
        case FailureEvent(failure=failure):
            text = describe(failure)
            return text if failure.iteration < 0 else f"{text} (iteration {failure.iteration})"
        case RecoveredEvent():
            return f"{event.member} is back"
        case ReplicaQuorumEvent():
            steps = sorted({replica.step for replica in event.participants})
            at = f"step {steps[0]}" if len(steps) == 1 else f"steps {steps[0]} to {steps[-1]}" if steps else "no step"
            names = listed(replica.replica_id for replica in event.participants)
            return f"quorum: {counted(len(event.participants), 'replica')} at {at}: {names}"
        case QuorumEvent():
            text = (
                f"quorum: iteration {event.iteration}, {counted(len(event.members), 'rank')}, restart {event.restarts}"
            )
            if event.consequences:
                text += f" (with {counted(len(event.consequences), 'consequence')} of the same incident)"
            return text
        case CompletedEvent():
            return "completed"
