"""The latest faults of all jobs, from the lighthouse's events. Pure rules."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import dataclass

from seamark.protocol.messages import Event, Failure, FailureEvent, Incident, QuorumEvent, Snapshot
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
        back_after: seconds until all ranks began the next iteration; None until then.
        asked: whether the coordinator has been asked for the whole cause.
    """

    job: str
    failure: Failure
    at: float | None
    back_after: float | None = None
    asked: bool = False

    @property
    def is_vague(self) -> bool:
        """Whether a part of its cause is missing: how the process ended, or where ranks hang."""
        cause = self.failure.cause
        return (cause.kind == "signal" and cause.status == 0) or (cause.kind == "hang" and "\n" not in cause.text)


class RecentFaults:
    """Collects recent faults from lighthouse events and event snapshots, in any order and without duplicates."""

    def __init__(self) -> None:
        self._cursor = EventCursor()
        self._faults: dict[tuple[int, str, int], Fault] = {}
        """The faults, keyed by (epoch, job, event number)."""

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
        missed: list[FailureEvent | QuorumEvent] = [*snapshot.failures, *snapshot.quorums]
        for event in sorted(missed, key=lambda event: event.sequence):
            if event.sequence > self._cursor.position(snapshot.job):
                self._take(event, offset)
        self._cursor.advance(snapshot.job, snapshot.sequence)

    def to_explain(self) -> list[Fault]:
        """The newest faults whose whole cause was not asked for yet."""
        return [fault for fault in self.newest_first()[:EXPLAINED] if fault.is_vague and not fault.asked]

    def explain(self, job: str, incidents: Iterable[Incident]) -> bool:
        """Fills in incomplete causes from the coordinator's incidents, which record how each process exited.

        Returns:
            Whether a fault has changed.
        """
        # A process may hang several times, and the incident of a hang may name another rank.
        known = {_key(failure): failure for incident in incidents for failure in incident.failures}
        changed = False
        for fault in self._faults.values():
            if fault.job == job and fault.is_vague:
                cause = known.get(_key(fault.failure), fault.failure)
                changed |= cause != fault.failure
                fault.failure = cause
        return changed

    def missed(self, epoch: int, latest: Mapping[str, int]) -> list[str]:
        """The jobs with events that are missing here; ``latest`` has the number of each job's last event."""
        return [] if self._cursor.turn(epoch) == "old" else self._cursor.behind(latest)

    def _take(self, event: Event, offset: float | None) -> None:
        if isinstance(event, FailureEvent) and not is_planned(event.failure):
            at = event.failure.published_at
            key = (event.epoch, event.job, event.sequence)
            self._faults.setdefault(key, Fault(event.job, event.failure, None if offset is None else at + offset))
            while len(self._faults) > KEPT:
                del self._faults[next(iter(self._faults))]
        elif isinstance(event, QuorumEvent):
            for (epoch, job, _), fault in self._faults.items():
                seconds = event.answered_at - fault.failure.published_at
                # The first quorum of a job does not end the faults of an earlier one with the same name.
                is_another_job = event.restarts == 0 and fault.failure.iteration >= 0
                if (epoch, job) == (event.epoch, event.job) and seconds >= 0 and not is_another_job:
                    # The quorum right after the fault may arrive later than the next one, with a snapshot.
                    fault.back_after = seconds if fault.back_after is None else min(seconds, fault.back_after)


def _key(failure: Failure) -> str | float:
    """Returns the key that matches a failure in an event to the same failure in an incident.

    It is unique because a process is lost only once and an event is published only once.
    """
    return failure.incarnation if failure.kind == "lost" else failure.published_at
