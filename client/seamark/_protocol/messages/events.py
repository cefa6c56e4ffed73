"""The numbered events that the lighthouse publishes, and the snapshot for subscribers that missed some."""

from __future__ import annotations

from typing import Annotated, Literal

from msgspec import Meta

from seamark._protocol.messages.base import (
    Count,
    Duration,
    Iteration,
    Message,
    Moment,
    Name,
    Part,
    QuorumId,
    Short,
    Text,
)
from seamark._protocol.messages.ranks import Cause, Member
from seamark._protocol.messages.replicas import Replica
from seamark._protocol.messages.waits import Wait


class RankPlace(Part, frozen=True):
    """Says where some ranks were when their job hung. ``callers`` are the calls that led an awaited rank there."""

    text: Text
    callers: tuple[Text, ...] = ()


class Failure(Part, frozen=True):
    """A loss or fault, as the lighthouse has published it, or noted it as a consequence of an earlier one."""

    kind: Literal["lost", "faulted"]
    member: Name
    incarnation: Name
    rank: Annotated[int, Meta(ge=-1)]
    node: Short
    iteration: Iteration
    cause: Cause
    occurred_at: Moment
    detected_at: Moment
    published_at: Moment
    detector: Short
    awaited: tuple[Count, ...] = ()
    """Of a hang: the ranks that the others wait for. The coordinator adds them, and ``places``."""
    places: tuple[RankPlace, ...] = ()
    """Of a hang: where the ranks were, beginning with the awaited ones."""


class FailureEvent(Message, frozen=True):
    """The lighthouse publishes a failure, once. ``sequence`` counts a job's events within an ``epoch`` without gaps."""

    type_id = 30
    direction = "lighthouse -> subscribers, re-published by agents"
    job: Name
    group: Name
    epoch: Count
    sequence: Count
    failure: Failure


class QuorumEvent(Message, frozen=True):
    """The lighthouse publishes that it has answered a quorum.

    ``consequences``: the other faults of the incident that this quorum ends, which were not published.
    """

    type_id = 31
    direction = "lighthouse -> subscribers, re-published by agents"
    job: Name
    group: Name
    epoch: Count
    sequence: Count
    quorum_id: QuorumId
    generation: Count
    iteration: Count
    restarts: Count
    members: list[Member]
    answered_at: Moment
    ended_iteration: Iteration
    consequences: list[Failure]


class CompletedEvent(Message, frozen=True):
    """The lighthouse publishes that the function has returned on all ranks."""

    type_id = 32
    direction = "lighthouse -> subscribers, re-published by agents"
    job: Name
    group: Name
    epoch: Count
    sequence: Count


class RecoveredEvent(Message, frozen=True):
    """The lighthouse publishes that a failed member is back; ``incarnation`` is that of its present process."""

    type_id = 36
    direction = "lighthouse -> subscribers"
    job: Name
    group: Name
    epoch: Count
    sequence: Count
    member: Name
    incarnation: Name


class ReplicaQuorumEvent(Message, frozen=True):
    """The lighthouse publishes that it has answered a quorum of replica groups."""

    type_id = 37
    direction = "lighthouse -> subscribers"
    job: Name
    group: Name
    epoch: Count
    sequence: Count
    quorum_id: QuorumId
    participants: list[Replica]
    reason: Text


Event = FailureEvent | QuorumEvent | CompletedEvent | RecoveredEvent | ReplicaQuorumEvent
"""All numbered events of a job."""


class EventBeat(Message, frozen=True):
    """The lighthouse publishes the last event number of each job regularly, so that subscribers notice missed events.

    ``waiting`` says, for each job whose members wait for a quorum, what the quorum waits for.
    ``stalled`` says, for each job whose wrapped function has made no progress for long, what its ranks wait for.
    """

    type_id = 33
    direction = "lighthouse -> subscribers"
    epoch: Count
    latest: dict[str, int]
    waiting: dict[str, Text]
    stalled: dict[str, Wait] = {}


class GroupMember(Part, frozen=True):
    """A living member of a group. ``step`` is -1 if unknown; ``joined``: the member waits for the quorum."""

    member: Name
    incarnation: Short
    node: Short
    beat_age: Duration
    step: Annotated[int, Meta(ge=-1)]
    joined: bool


class GroupStatus(Part, frozen=True):
    """The current status of a group of ranks or replicas.

    ``reason`` explains the last quorum decision. ``settled`` is false while a restarted lighthouse still waits to hear
    from members. ``failures`` are those of members that have not come back.
    """

    job: Name
    group: Name
    quorum_id: QuorumId
    reason: Text
    settled: bool
    members: list[GroupMember]
    failures: list[FailureEvent]


class SnapshotRequest(Message, frozen=True):
    """A subscriber asks the lighthouse for the state of a job, after it has connected or missed events.

    The lighthouse answers with a ``Snapshot``. A worker asks its agent in the same way.
    """

    type_id = 34
    direction = "agent, coordinator, subscriber -> lighthouse; worker -> agent"
    answer = "Snapshot | Refused"
    request: Count
    job: Name


class EventRun(Part, frozen=True):
    """The numbers of the first and the last of several consecutive events."""

    first: Count
    last: Count


class EventTime(Part, frozen=True):
    """When the event with this number was published, on the lighthouse's clock."""

    sequence: Count
    at: Moment


class Snapshot(Message, frozen=True):
    """A job as of event ``sequence``: its failures, last quorums, completion and groups.

    ``replica_quorums``: the last ones that differ from the quorum before. ``repeats``: the runs of the others.
    ``times``: those of the events without a time of their own.
    """

    type_id = 35
    direction = "lighthouse -> agent, coordinator, subscriber"
    request: Count
    job: Name
    epoch: Count
    sequence: Count
    failures: list[FailureEvent]
    quorums: list[QuorumEvent]
    completed: bool
    reason: Text
    recovered: list[RecoveredEvent] = []
    groups: list[GroupStatus] = []
    replica_quorums: list[ReplicaQuorumEvent] = []
    repeats: list[EventRun] = []
    times: list[EventTime] = []
