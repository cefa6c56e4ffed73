"""The numbered events of one job, and the snapshot for subscribers that missed some.

The log keeps the last events of each kind. A subscriber that has missed more learns the current state from the
snapshot.
"""

from __future__ import annotations

from collections import deque

from msgspec.structs import replace

from seamark._base.shortening import shortened
from seamark._protocol.messages import (
    CompletedEvent,
    EventRun,
    EventTime,
    Failure,
    FailureEvent,
    GroupStatus,
    Member,
    QuorumEvent,
    RecoveredEvent,
    Replica,
    ReplicaQuorumEvent,
    Snapshot,
)

RING = 4_096
QUORUMS_KEPT = 64
MEMBERS_TOLD = 10_000
"""Maximum total number of members across the quorums in an event snapshot.

The latest quorum is always included. Without this limit, 64 quorums of a large job would not fit into one message.
"""
REPLICAS_TOLD = 1_000
"""Maximum total number of replica groups across the quorums in an event snapshot."""
WHOLE_TEXTS = 64
"""Number of most recent failures whose text is not truncated in an event snapshot."""
TEXT_TOLD = 200
"""Length, in characters, to which the texts of older failures are truncated in an event snapshot."""


class EventLog:
    """Numbers a job's events within one epoch of the lighthouse, without gaps.

    Args:
        job: the job's name.
        epoch: the lighthouse's epoch.
        sequence: the first event gets the number ``sequence + 1``.
    """

    def __init__(self, job: str, epoch: int, sequence: int = 0) -> None:
        self.job = job
        self.epoch = epoch
        self.sequence = sequence
        self.failures: deque[FailureEvent] = deque(maxlen=RING)
        self.quorums: deque[QuorumEvent] = deque(maxlen=QUORUMS_KEPT)
        self.recoveries: deque[RecoveredEvent] = deque(maxlen=RING)
        self._replica_quorums: deque[ReplicaQuorumEvent] = deque(maxlen=QUORUMS_KEPT)
        """The quorums of replica groups that differ from the one before. The others come in every step."""
        self._repeats: deque[EventRun] = deque(maxlen=RING)
        """The runs of those other quorums."""
        self._times: deque[EventTime] = deque(maxlen=RING + QUORUMS_KEPT)
        """The times of the latest events that have no field for it."""

    def forget(self) -> None:
        """Forgets the events of an earlier job of this name."""
        self.failures.clear()
        self.quorums.clear()
        self.recoveries.clear()
        self._replica_quorums.clear()
        self._repeats.clear()
        self._times.clear()

    def failure(self, group: str, failure: Failure) -> FailureEvent:
        """Adds the event of a failure."""
        self.sequence += 1
        event = FailureEvent(self.job, group, self.epoch, self.sequence, failure)
        self.failures.append(event)
        return event

    def quorum(
        self,
        group: str,
        *,
        quorum_id: int,
        generation: int,
        iteration: int,
        restarts: int,
        members: list[Member],
        answered_at: float,
        ended_iteration: int,
        consequences: list[Failure],
    ) -> QuorumEvent:
        """Adds the event of an answered quorum."""
        self.sequence += 1
        event = QuorumEvent(
            self.job,
            group,
            self.epoch,
            self.sequence,
            quorum_id,
            generation,
            iteration,
            restarts,
            members,
            answered_at,
            ended_iteration,
            consequences,
        )
        self.quorums.append(event)
        return event

    def completed(self, group: str, now: float = -1.0) -> CompletedEvent:
        """Adds the event of the group's completion."""
        self.sequence += 1
        self._times.append(EventTime(self.sequence, now))
        return CompletedEvent(self.job, group, self.epoch, self.sequence)

    def recovered(self, group: str, member: str, incarnation: str, now: float = -1.0) -> RecoveredEvent:
        """Adds the event of a failed member's return."""
        self.sequence += 1
        event = RecoveredEvent(self.job, group, self.epoch, self.sequence, member, incarnation)
        self.recoveries.append(event)
        self._times.append(EventTime(self.sequence, now))
        return event

    def replica_quorum(
        self, group: str, quorum_id: int, participants: list[Replica], reason: str, now: float = -1.0
    ) -> ReplicaQuorumEvent:
        """Adds the event of an answered quorum of replica groups."""
        self.sequence += 1
        event = ReplicaQuorumEvent(self.job, group, self.epoch, self.sequence, quorum_id, participants, reason)
        if not self._replica_quorums or self._replica_quorums[-1].quorum_id != quorum_id:
            # A script's own data may be large.
            lean = [replace(replica, data="") for replica in participants]
            self._replica_quorums.append(replace(event, participants=lean))
            self._times.append(EventTime(self.sequence, now))
        elif self._repeats and self._repeats[-1].last == self.sequence - 1:
            self._repeats[-1] = replace(self._repeats[-1], last=self.sequence)
        else:
            self._repeats.append(EventRun(self.sequence, self.sequence))
        return event

    def snapshot(self, request: int, *, completed: bool, reason: str, groups: list[GroupStatus]) -> Snapshot:
        """Builds a snapshot of the job's events, with all retained failures and as many recent quorums as fit."""
        return Snapshot(
            request,
            self.job,
            self.epoch,
            self.sequence,
            _shortened(list(self.failures)),
            _last(list(self.quorums)),
            completed,
            reason,
            list(self.recoveries),
            groups,
            _last_of_replicas(list(self._replica_quorums)),
            list(self._repeats),
            list(self._times),
        )


def _shortened(failures: list[FailureEvent]) -> list[FailureEvent]:
    long = [event for event in failures[:-WHOLE_TEXTS] if len(event.failure.cause.text) > TEXT_TOLD]
    if not long:
        return failures
    short = {event.sequence: _with_less_text(event) for event in long}
    return [short.get(event.sequence, event) for event in failures]


def _with_less_text(event: FailureEvent) -> FailureEvent:
    cause = replace(event.failure.cause, text=shortened(event.failure.cause.text, TEXT_TOLD))
    return replace(event, failure=replace(event.failure, cause=cause))


def _last(quorums: list[QuorumEvent]) -> list[QuorumEvent]:
    members, first = 0, len(quorums)
    while first > 0 and (members := members + len(quorums[first - 1].members)) <= MEMBERS_TOLD:
        first -= 1
    return quorums[min(first, len(quorums) - 1) :] if quorums else []


def _last_of_replicas(quorums: list[ReplicaQuorumEvent]) -> list[ReplicaQuorumEvent]:
    largest = max((len(event.participants) for event in quorums), default=0)
    return quorums[-max(1, REPLICAS_TOLD // max(1, largest)) :]
