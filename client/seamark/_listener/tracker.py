"""Deduplicates and orders the failure events for a listener, and reports gaps where events were missed.

The lighthouse publishes without acknowledgements, so events can get lost. A new lighthouse starts its numbers at 1
again. ``FailureTracker`` takes what arrives, in any order, and says what to deliver and for which jobs to request a
snapshot. It has no socket, thread or clock.

Within one epoch of the lighthouse a failure is new if its sequence number is new. Across epochs, failures are compared
by identity: ``lost`` is one failure per (member, incarnation) until that incarnation is seen alive again, ``faulted``
is one per (group, iteration).
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Literal, NamedTuple

from msgspec import Struct

from seamark._protocol.cause_codes import without_reporter
from seamark._protocol.messages import (
    RANKS,
    Cause,
    CompletedEvent,
    Event,
    EventBeat,
    Failure,
    FailureEvent,
    GroupStatus,
    QuorumEvent,
    RecoveredEvent,
    ReplicaQuorumEvent,
    Snapshot,
)

RING = 4_096
"""Failures of a job that the lighthouse keeps for snapshots. A shorter list has all failures of its epoch."""
SEEN_KEPT = 10_000
"""Identities remembered per job: more than RING, because only failures in the ring can arrive twice."""
WAITING_KEPT = RING
"""The maximum number of out-of-order events buffered per job.

Older events are dropped, because the snapshot has them.
"""
ABSENT_BEATS = 50
"""Idle beats of a new lighthouse (one per 0.2 s, so 10 s, two heartbeat timeouts) after which the members of a replica
group that it never mentions count as lost. A job's ranks have no such limit: their roster may come much later."""


class EventsLost(Struct, frozen=True):
    """Up to ``count`` failures of this job were missed, and the lighthouse does not have them any more."""

    job: str
    count: int


type Delivery = FailureEvent | RecoveredEvent | EventsLost
"""What a listener delivers. A failure with ``sequence`` 0 was concluded by the listener, not published."""
type Identity = tuple[Literal["lost"], str, str] | tuple[Literal["faulted"], str, int]


class Reaction(NamedTuple):
    """What to do after a message: deliveries in their order, and the jobs to request a snapshot for."""

    deliver: list[Delivery]
    ask: list[str]


class MemberPlace(NamedTuple):
    """The last known node and rank of a member."""

    node: str = ""
    rank: int = -1


@dataclass(slots=True)
class _Job:
    """What is known of one job in the present epoch."""

    name: str
    position: int
    """The number of the last event that was read."""
    needs_current: bool
    """Whether events are held back until a snapshot arrives, so that unresolved failures are delivered first."""
    latest: int = 0
    """The highest number that the lighthouse has mentioned."""
    heard: bool = False
    """The present lighthouse has mentioned this job, so it can answer a request for a snapshot."""
    listed: bool = False
    """Whether an ``EventBeat`` has listed this job."""
    asked_events: bool = False
    asked_members: bool = False
    unsettled: bool = True
    """The members are unknown. Snapshots are requested until the lighthouse knows them."""
    completed: bool = False
    waiting: dict[int, Event] = field(default_factory=dict)
    """Buffered events that arrived after a gap, keyed by sequence number."""
    members: dict[tuple[str, str], str] = field(default_factory=dict)
    """Incarnations of living members, by group and member."""
    before: dict[tuple[str, str, str], None] = field(default_factory=dict)
    """Members of an earlier epoch that were not compared with the present lighthouse's yet."""
    places: dict[tuple[str, str], MemberPlace] = field(default_factory=dict)
    iterations: dict[str, int] = field(default_factory=dict)
    seen: dict[Identity, None] = field(default_factory=dict)

    @property
    def needs_snapshot(self) -> bool:
        return self.heard and (self.unsettled or self.is_behind)

    @property
    def is_behind(self) -> bool:
        return self.position < self.latest


class FailureTracker:
    """Tracks the events that one listener has received, and decides which to deliver.

    Args:
        job: the only job to listen to; None for all.
        group: the only group whose events are delivered; None for all.
        include_current: deliver first the failures that are unresolved at the start.
        recoveries: also deliver ``RecoveredEvent``s.
    """

    def __init__(self, job: str | None, group: str | None, include_current: bool, *, recoveries: bool = False) -> None:
        self._job = job
        self._group = group
        self._include_current = include_current
        self._recoveries = recoveries
        self._epoch = -1
        self._beats = 0
        self._begun = False
        """An idle beat has listed all jobs, so a job that appears later is read from its first event."""
        self._jobs: dict[str, _Job] = {}

    def take(self, message: Event | Snapshot | EventBeat) -> Reaction:
        """Processes a message and returns what to deliver and request. Messages from an older epoch are ignored."""
        outcome = Reaction([], [])
        foreign = not isinstance(message, EventBeat) and self._job not in (None, message.job)
        if foreign or message.epoch < self._epoch:
            return outcome
        if message.epoch > self._epoch:
            self._begin_epoch(message.epoch, outcome.deliver)
        match message:
            case EventBeat():
                self._beat(message, outcome)
            case Snapshot():
                self._snapshot(message, outcome)
            case _:
                self._event(message, outcome)
        return outcome

    @property
    def wanted(self) -> list[str]:
        """The jobs whose snapshot is missing or was incomplete, and has to be requested again."""
        return [job.name for job in self._jobs.values() if job.needs_snapshot]

    @property
    def ready(self) -> bool:
        """Whether all jobs and their members are known, so that no later failure is missed."""
        return self._begun and not self.wanted

    # --- messages ------------------------------------------------------------------------------------------

    def _beat(self, beat: EventBeat, outcome: Reaction) -> None:
        self._beats += 1
        for name, latest in beat.latest.items():
            if self._job in (None, name):
                job = self._get_job(name, latest)
                job.heard = job.listed = True
                job.latest = max(job.latest, latest)
                self._ask(job, outcome)
        for job in [job for job in self._jobs.values() if job.name not in beat.latest]:
            if job.listed:
                # The lighthouse has forgotten the job. If it comes back, its numbers start again.
                self._give_up(job, outcome.deliver)
                del self._jobs[job.name]
            elif self._beats >= ABSENT_BEATS:
                self._compare(job, {}, outcome.deliver)
        self._begun = True

    def _event(self, event: Event, outcome: Reaction) -> None:
        job = self._get_job(event.job, event.sequence - 1)
        job.heard = True
        if event.sequence <= job.position:
            return
        job.latest = max(job.latest, event.sequence)
        job.waiting[event.sequence] = event
        if len(job.waiting) > WAITING_KEPT:
            del job.waiting[next(iter(job.waiting))]
        self._advance(job, outcome.deliver)
        self._ask(job, outcome)

    def _snapshot(self, snapshot: Snapshot, outcome: Reaction) -> None:
        job = self._get_job(snapshot.job, snapshot.sequence)
        job.heard = True
        job.latest = max(job.latest, snapshot.sequence)
        if snapshot.sequence < job.position:
            # Newer events have arrived, so its list of members is outdated.
            return
        in_force = [event for status in snapshot.groups for event in status.failures]
        if job.needs_current:
            for event in sorted(in_force, key=lambda event: event.sequence):
                if event.sequence <= job.position:
                    self._read(job, event, outcome.deliver)
            job.needs_current = False
        self._catch_up(job, snapshot, in_force, outcome.deliver)
        job.completed = job.completed or snapshot.completed
        statuses = {status.group: status for status in snapshot.groups}
        self._update_members(job, statuses)
        self._compare(job, statuses, outcome.deliver)
        self._advance(job, outcome.deliver)
        job.unsettled = bool(job.before) or not all(status.settled for status in snapshot.groups)
        job.asked_events = False
        self._ask(job, outcome)

    # --- one job -------------------------------------------------------------------------------------------

    def _get_job(self, name: str, now: int) -> _Job:
        job = self._jobs.get(name)
        if job is None:
            position = 0 if self._begun else now
            job = self._jobs[name] = _Job(name, position, needs_current=self._include_current and position > 0)
        return job

    def _ask(self, job: _Job, outcome: Reaction) -> None:
        """Request a snapshot once. Without a complete answer the job stays in ``wanted``."""
        if (job.is_behind and not job.asked_events) or (job.unsettled and not job.asked_members):
            job.asked_members = True
            job.asked_events = job.is_behind
            outcome.ask.append(job.name)

    def _advance(self, job: _Job, deliver: list[Delivery]) -> None:
        while not job.needs_current and (event := job.waiting.pop(job.position + 1, None)) is not None:
            job.position += 1
            self._read(job, event, deliver)

    def _catch_up(self, job: _Job, snapshot: Snapshot, in_force: list[FailureEvent], deliver: list[Delivery]) -> None:
        """Read all events up to the snapshot's number, and say how many the lighthouse does not have any more."""
        kept: dict[int, Event] = {}
        for events in (in_force, snapshot.failures, snapshot.quorums, snapshot.recovered, job.waiting.values()):
            kept |= {event.sequence: event for event in events if job.position < event.sequence <= snapshot.sequence}
        rings = [[event.sequence for event in snapshot.failures]]
        if self._recoveries:
            rings.append([event.sequence for event in snapshot.recovered])
        oldest = max((min(ring) for ring in rings if len(ring) >= RING), default=0)
        missed = oldest - job.position - 1 - sum(sequence < oldest for sequence in kept)
        if missed > 0:
            deliver.append(EventsLost(job.name, missed))
        for sequence in sorted(kept):
            job.position = sequence
            self._read(job, kept[sequence], deliver)
        job.position = snapshot.sequence
        job.waiting = {number: event for number, event in job.waiting.items() if number > job.position}

    def _read(self, job: _Job, event: Event, deliver: list[Delivery]) -> None:
        """Applies the job's next event in sequence order, and appends any resulting delivery to ``deliver``."""
        match event:
            case FailureEvent(failure=failure):
                self._failed(job, event, failure, deliver)
            case RecoveredEvent():
                self._alive(job, event.group, event.member, event.incarnation)
                if self._recoveries and self._group in (None, event.group):
                    deliver.append(event)
            case QuorumEvent():
                job.completed = False
                job.iterations[event.group] = event.iteration
                _forget_later_faults(job, event.group, event.iteration)
                for rank, member in enumerate(event.members):
                    self._alive(job, event.group, member.member, member.incarnation, MemberPlace(member.node, rank))
            case ReplicaQuorumEvent():
                for replica in event.participants:
                    self._alive(job, event.group, replica.replica_id, replica.incarnation)
            case CompletedEvent():
                job.completed = True

    def _failed(self, job: _Job, event: FailureEvent, failure: Failure, deliver: list[Delivery]) -> None:
        identity: Identity = ("faulted", event.group, failure.iteration)
        if failure.kind == "lost":
            identity = ("lost", failure.member, failure.incarnation)
            if job.members.get((event.group, failure.member)) == failure.incarnation:
                del job.members[event.group, failure.member]
                job.places.pop((event.group, failure.member), None)
        if identity in job.seen or failure.cause.kind == "joined":
            # An iteration that ends because a member joined is not a failure.
            return
        job.seen[identity] = None
        if len(job.seen) > SEEN_KEPT:
            del job.seen[next(iter(job.seen))]
        if self._group in (None, event.group):
            deliver.append(without_reporter(event))

    def _alive(self, job: _Job, group: str, member: str, incarnation: str, place: MemberPlace | None = None) -> None:
        job.members[group, member] = incarnation
        if place is not None:
            job.places[group, member] = place
        # A lost member can come back (a frozen process, a cut cable). Its next loss is another failure.
        job.seen.pop(("lost", member, incarnation), None)

    def _update_members(self, job: _Job, statuses: Mapping[str, GroupStatus]) -> None:
        """Updates the job's members from the group statuses in a lighthouse snapshot."""
        for group, status in statuses.items():
            for member in status.members:
                if member.incarnation:
                    known = job.places.get((group, member.member), MemberPlace())
                    place = MemberPlace(member.node or known.node, known.rank)
                    self._alive(job, group, member.member, member.incarnation, place)
            if status.settled:
                names = {member.member for member in status.members}
                for key in [key for key in job.members if key[0] == group and key[1] not in names]:
                    del job.members[key]
                    job.places.pop(key, None)

    # --- another lighthouse --------------------------------------------------------------------------------

    def _begin_epoch(self, epoch: int, deliver: list[Delivery]) -> None:
        """Resets the tracked jobs for a new lighthouse, which restarts sequence numbers and must relearn members."""
        self._begun = self._begun or self._epoch >= 0
        self._epoch = epoch
        self._beats = 0
        for job in self._jobs.values():
            self._give_up(job, deliver)
            job.before |= {(group, member, incarnation): None for (group, member), incarnation in job.members.items()}
            job.members.clear()
            job.position = job.latest = 0
            job.heard = job.listed = job.asked_events = job.asked_members = job.needs_current = False
            job.unsettled = True

    def _give_up(self, job: _Job, deliver: list[Delivery]) -> None:
        """Deliver what has arrived and report the rest as lost, because this epoch sends no more snapshots."""
        for sequence in sorted(job.waiting):
            self._skip(job, sequence - 1, deliver)
            job.position = sequence
            self._read(job, job.waiting[sequence], deliver)
        job.waiting.clear()
        self._skip(job, job.latest, deliver)

    def _skip(self, job: _Job, sequence: int, deliver: list[Delivery]) -> None:
        if sequence > job.position:
            deliver.append(EventsLost(job.name, sequence - job.position))
            job.position = sequence

    def _compare(self, job: _Job, statuses: Mapping[str, GroupStatus], deliver: list[Delivery]) -> None:
        """Report members that the last lighthouse knew and the present one does not: they were lost in between."""
        if job.completed:
            # The members ended because the job is done.
            job.before.clear()
        for group, member, incarnation in list(job.before):
            status = statuses.get(group)
            if status is None and (group == RANKS or self._beats < ABSENT_BEATS):
                continue
            if status is not None and not status.settled:
                continue
            del job.before[group, member, incarnation]
            there = {entry.member: entry.incarnation for entry in status.members} if status is not None else {}
            # An empty incarnation means that the member lives, and that the lighthouse knows no more of it.
            if there.get(member) not in (incarnation, ""):
                event = self._missing(job, group, member, incarnation, replaced=member in there)
                self._failed(job, event, event.failure, deliver)
            if (group, member) not in job.members:
                job.places.pop((group, member), None)

    def _missing(self, job: _Job, group: str, member: str, incarnation: str, *, replaced: bool) -> FailureEvent:
        place = job.places.get((group, member), MemberPlace())
        what = "another process is in its place" if replaced else "it is not there any more"
        failure = Failure(
            kind="lost",
            member=member,
            incarnation=incarnation,
            rank=place.rank,
            node=place.node,
            iteration=job.iterations.get(group, -1),
            cause=Cause(kind="gone", text=f"lost while the lighthouse was away: {what}"),
            occurred_at=-1.0,
            detected_at=-1.0,
            published_at=-1.0,
            detector="listener",
        )
        return FailureEvent(job.name, group, self._epoch, 0, failure)


def _forget_later_faults(job: _Job, group: str, iteration: int) -> None:
    """Forgets the faults of a starting iteration and later ones, which stem from an earlier job of the same name."""
    for identity in list(job.seen):
        if identity[0] == "faulted" and identity[1] == group and identity[2] >= iteration:
            del job.seen[identity]
