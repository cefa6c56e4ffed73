"""The latest faults of all jobs, from the lighthouse's events. Pure rules."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass

from seamark._protocol.messages import RANKS, UNDECIDED, Event, Failure, FailureEvent, Incident, JobStatus, Snapshot
from seamarkd.common.detectors import is_planned
from seamarkd.common.event_cursor import EventCursor

KEPT = 200
EXPLAINED = 24
"""Number of most recent faults for which the full cause is requested. A page shows fewer than this."""


@dataclass(slots=True)
class Fault:
    """A fault that the lighthouse has published.

    Attributes:
        job: the name of the affected job.
        failure: the published failure record.
        at: Unix time; None if it happened before this process knew the lighthouse's clock.
        outcome: that of its incident; empty for a replica group, which has no incidents.
        asked: whether the coordinator has been asked for the whole cause and the outcome.
    """

    job: str
    failure: Failure
    at: float | None
    outcome: str = UNDECIDED
    asked: bool = False

    @property
    def is_vague(self) -> bool:
        """Whether a part of its cause is missing: how the process ended, or where ranks hang."""
        cause = self.failure.cause
        return (cause.kind == "signal" and cause.status == 0) or (cause.kind == "hang" and not self.failure.places)

    @property
    def is_incomplete(self) -> bool:
        """Whether the coordinator may know more about it."""
        return self.is_vague or self.outcome == UNDECIDED


class RecentFaults:
    """Collects recent faults from lighthouse events and event snapshots, in any order and without duplicates."""

    def __init__(self) -> None:
        self._cursor = EventCursor()
        self._faults: dict[tuple[int, str, int], Fault] = {}
        """The faults, keyed by (epoch, job, event number)."""
        self._decided: dict[str, dict[str, int]] = {}
        """By job: the outcomes of its incidents in the latest status."""

    def newest_first(self) -> list[Fault]:
        """Returns the faults from newest to oldest, followed by any that have no timestamp."""
        return sorted(self._faults.values(), key=lambda fault: fault.at or 0.0, reverse=True)

    def date(self, offset: float) -> None:
        """Dates the faults that have no time yet, now that the offset of the lighthouse's clock is known."""
        for fault in self._faults.values():
            if fault.at is None:
                fault.at = fault.failure.published_at + offset

    def add(self, event: Event, offset: float | None) -> bool:
        """Processes an event received from the lighthouse subscription.

        Args:
            event: the event.
            offset: seconds to add to a lighthouse timestamp to get Unix time; None if unknown.

        Returns:
            Whether events before it are missing, so that a snapshot of the job is needed.
        """
        if self._cursor.turn(event.epoch) == "old":
            return False
        expected = self._cursor.position(event.job) + 1
        if event.sequence >= expected:
            self._take(event, offset)
        if event.sequence == expected:
            self._cursor.advance(event.job, event.sequence)
        return event.sequence > expected

    def catch_up(self, snapshot: Snapshot, offset: float | None) -> None:
        """Processes a job's missed events from an event snapshot."""
        if self._cursor.turn(snapshot.epoch) == "old":
            return
        for event in sorted(snapshot.failures, key=lambda event: event.sequence):
            if event.sequence > self._cursor.position(snapshot.job):
                self._take(event, offset)
        self._cursor.advance(snapshot.job, snapshot.sequence)

    def observe(self, jobs: Iterable[JobStatus]) -> None:
        """Lets undecided faults be asked for again, if the coordinator has decided more about their job."""
        before = self._decided
        self._decided = {job.job: job.outcomes for job in jobs}
        for fault in self._faults.values():
            if fault.outcome == UNDECIDED and before.get(fault.job) != self._decided.get(fault.job):
                fault.asked = False

    def to_explain(self) -> list[Fault]:
        """The newest faults whose whole cause and outcome were not asked for yet."""
        return [fault for fault in self.newest_first()[:EXPLAINED] if fault.is_incomplete and not fault.asked]

    def explain(self, job: str, incidents: Sequence[Incident]) -> bool:
        """Fills in outcomes and incomplete causes from the coordinator's incidents.

        Returns:
            Whether a fault has changed.
        """
        # A process may hang several times, and the incident of a hang may name another rank.
        known = {_key(failure): (failure, one.outcome) for one in incidents for failure in one.failures}
        changed = False
        for fault in self._faults.values():
            if fault.job == job and fault.is_incomplete and _key(fault.failure) in known:
                failure, outcome = known[_key(fault.failure)]
                changed |= (failure, outcome) != (fault.failure, fault.outcome)
                fault.failure = failure
                fault.outcome = outcome
        return changed

    def missed(self, epoch: int, latest: Mapping[str, int]) -> list[str]:
        """The jobs with events that are missing here; ``latest`` has the number of each job's last event."""
        return [] if self._cursor.turn(epoch) == "old" else self._cursor.behind(latest)

    def _take(self, event: Event, offset: float | None) -> None:
        if isinstance(event, FailureEvent) and not is_planned(event.failure):
            at = event.failure.published_at
            key = (event.epoch, event.job, event.sequence)
            date = None if offset is None else at + offset
            outcome = UNDECIDED if event.group == RANKS else ""
            self._faults.setdefault(key, Fault(event.job, event.failure, date, outcome))
            while len(self._faults) > KEPT:
                del self._faults[next(iter(self._faults))]


def _key(failure: Failure) -> str | float:
    """Returns the key that matches a failure in an event to the same failure in an incident.

    It is unique because a process is lost only once and an event is published only once.
    """
    return failure.incarnation if failure.kind == "lost" else failure.published_at
