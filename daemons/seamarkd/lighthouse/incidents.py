"""Merges the failures that interrupt one iteration into an incident, and publishes the root cause.

The first loss, or the first fault with a cause of its own, is published. Later faults are its consequences. A
*communication* fault ("connection closed by peer") only shows that another rank has failed, and nearly always arrives
before the report of the death. So it is held back for ``EVIDENCE_WINDOW``, and published only if no better cause
arrives.
"""

from __future__ import annotations

from msgspec import Struct, field

from seamark._protocol.messages import Cause, Failure, FailureEvent, MemberFaulted, MemberLost, Slot, StoreLost
from seamarkd.common.effects import Effect, Publish
from seamarkd.lighthouse.events import EventLog

EVIDENCE_WINDOW = 0.1
"""Seconds that a communication fault is held back. The report of a death takes about a millisecond."""
CONSEQUENCES_KEPT = 64
"""Maximum number of an incident's secondary failures to include in the next quorum event.

Ten thousand ranks may report the same cause, and the event has to fit into one message.
"""


class Incident(Struct):
    """The incident in progress; not published while only communication faults are known."""

    iteration: int
    published: bool
    hold_until: float
    consequences: list[Failure] = field(default_factory=list)

    def add(self, failure: Failure) -> None:
        """Records a secondary failure, unless it is a duplicate or ``CONSEQUENCES_KEPT`` is reached."""
        key = (failure.kind, failure.member, failure.incarnation, failure.cause.kind)
        known = {
            (consequence.kind, consequence.member, consequence.incarnation, consequence.cause.kind)
            for consequence in self.consequences
        }
        if len(self.consequences) < CONSEQUENCES_KEPT and key not in known:
            self.consequences.append(failure)


class Incidents:
    """Tracks a group's ongoing incident and decides which failures to publish.

    Args:
        group: the group's name.
        events: the job's numbered events.

    Attributes:
        current: the incident in progress.
        in_force: by member, the failures since the last quorum.
    """

    def __init__(self, group: str, events: EventLog) -> None:
        self._group = group
        self._events = events
        self.current: Incident | None = None
        self.in_force: dict[str, FailureEvent] = {}

    @property
    def held(self) -> bool:
        """Whether communication faults are held back."""
        return self.current is not None and not self.current.published

    def publish(self, failure: Failure) -> Effect:
        """Publishes a failure and marks it as active until the next quorum."""
        event = self.in_force[failure.member] = self._events.failure(self._group, failure)
        return Publish(event.job, event)

    def lost(self, now: float, iteration: int, failure: Failure) -> tuple[Effect, bool]:
        """Publishes a loss in the current iteration. Returns the effect and whether the loss starts a new incident."""
        opens = self.current is None
        if self.current is None:
            self.current = Incident(iteration, published=True, hold_until=now)
        else:
            self.current.published = True
        return self.publish(failure), opens

    def faulted(self, now: float, failure: Failure) -> list[Effect]:
        """Publishes a fault in the current iteration, unless it is a secondary failure or is held back."""
        incident = self.current
        if incident is None:
            incident = self.current = Incident(failure.iteration, False, now + EVIDENCE_WINDOW)
        if incident.published or failure.cause.communication:
            incident.add(failure)
            return []
        incident.published = True
        return [self.publish(failure)]

    def due(self, now: float) -> list[Effect]:
        """Publishes the fault that was held back, if no better cause has arrived in time."""
        if self.current is None or self.current.published or now < self.current.hold_until:
            return []
        return self._publish_held(self.current)

    def clear(self) -> None:
        """Forgets the incident and all failures."""
        self.current = None
        self.in_force.clear()

    def end(self) -> tuple[list[Effect], Incident | None]:
        """Closes the incident when a quorum forms: publishes any held-back fault and clears the active failures."""
        incident, self.current = self.current, None
        effects = self._publish_held(incident) if incident is not None and not incident.published else []
        self.in_force.clear()
        return effects, incident

    def _publish_held(self, incident: Incident) -> list[Effect]:
        incident.published = True
        return [self.publish(incident.consequences.pop(0))]


def loss(now: float, report: MemberLost, slot: Slot, iteration: int) -> Failure:
    """Builds the ``Failure`` to publish for a lost member."""
    return Failure(
        kind="lost",
        member=report.member,
        incarnation=report.incarnation,
        rank=slot.rank,
        node=slot.node,
        iteration=iteration,
        cause=report.cause,
        occurred_at=report.occurred_at,
        detected_at=report.detected_at,
        published_at=now,
        detector=report.detector,
    )


def fault(now: float, report: MemberFaulted, slot: Slot) -> Failure:
    """Builds the ``Failure`` to publish for a member's fault."""
    return Failure(
        kind="faulted",
        member=report.member,
        incarnation=report.incarnation,
        rank=slot.rank,
        node=slot.node,
        iteration=report.iteration,
        cause=report.cause,
        occurred_at=report.occurred_at,
        detected_at=report.occurred_at,
        published_at=now,
        detector="wrapper",
    )


def store_fault(now: float, report: StoreLost, incarnation: str, iteration: int) -> Failure:
    """Builds the ``Failure`` to publish for a lost TCPStore, which interrupts the iteration on all members."""
    return Failure(
        kind="faulted",
        member="store",
        incarnation=incarnation or "unknown",
        rank=-1,
        node="",
        iteration=iteration,
        cause=Cause(kind="store", text="the TCPStore service was lost"),
        occurred_at=-1.0,
        detected_at=report.detected_at,
        published_at=now,
        detector="agent",
    )


def away(now: float, slot: Slot, incarnation: str, iteration: int, current: int) -> Failure:
    """Builds the ``Failure`` for a node that was left in ``iteration`` while the others advanced to ``current``."""
    return Failure(
        kind="faulted",
        member=slot.member,
        incarnation=incarnation or "unknown",
        rank=slot.rank,
        node=slot.node,
        iteration=iteration,
        cause=Cause(kind="stuck", text=f"node {slot.node} was unreachable when iteration {current} began"),
        occurred_at=-1.0,
        detected_at=now,
        published_at=now,
        detector="lighthouse",
    )
