"""Puts the lighthouse's events in order: ``seamark events`` prints each one once, and says which ones were missed."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable

from seamark._protocol.messages import CompletedEvent, Event, EventBeat, EventRun, Snapshot
from seamarkd.common.event_cursor import EventCursor
from seamarkd.remote.errors import UnreachableError

RESTARTED = "the lighthouse was restarted and numbers its events from 1 again"


class EventReader:
    """Returns each event once and in order, with sentences about missed events between them.

    Args:
        snapshot: asks the lighthouse for the events that it keeps of a job; None if it does not know the job.
    """

    def __init__(self, snapshot: Callable[[str], Snapshot | None]) -> None:
        self._snapshot = snapshot
        # Each job has a cursor of its own, because a restart of the lighthouse is reported for each job.
        self._cursors: defaultdict[str, EventCursor] = defaultdict(EventCursor)
        self._times: dict[str, dict[tuple[int, int], float]] = {}
        """For each job, the times in its latest snapshot, by epoch and number."""
        self._repeats: dict[str, list[EventRun]] = {}
        """For each job, the runs of unchanged quorums in its latest snapshot. They don't count as missed events."""

    def time_of(self, event: Event) -> float:
        """When an event from the latest snapshot was published, on the lighthouse's clock; -1.0 if that doesn't say."""
        return self._times.get(event.job, {}).get((event.epoch, event.sequence), -1.0)

    def history(self, job: str) -> list[Event | str]:
        """The events of a job until now that have not been returned yet."""
        snapshot = self._snapshot(job)
        if snapshot is None:
            return []
        self._times[job] = {(snapshot.epoch, time.sequence): time.at for time in snapshot.times}
        self._repeats[job] = snapshot.repeats
        kept: dict[int, Event] = {event.sequence: event for event in snapshot.failures}
        kept |= {event.sequence: event for event in snapshot.quorums}
        kept |= {event.sequence: event for event in snapshot.recovered}
        kept |= {event.sequence: event for event in snapshot.replica_quorums}
        if snapshot.completed and snapshot.sequence not in kept:
            group = snapshot.quorums[-1].group if snapshot.quorums else ""
            kept[snapshot.sequence] = CompletedEvent(job, group, snapshot.epoch, snapshot.sequence)
        items = [item for sequence in sorted(kept) for item in self._take(kept[sequence])]
        return [*items, *self._skip_to(job, snapshot.epoch, snapshot.sequence)]

    def event(self, event: Event) -> list[Event | str]:
        """Handles a live event, and returns the events and notices to print, including any missed earlier events."""
        return [*self._catch_up(event.job, event.epoch, event.sequence - 1), *self._take(event)]

    def beat(self, beat: EventBeat, only: str | None) -> list[Event | str]:
        """Handles a lighthouse heartbeat, and returns any missed events that it reveals, with notices."""
        jobs = [job for job in beat.latest if only in (None, job)]
        return [item for job in jobs for item in self._catch_up(job, beat.epoch, beat.latest[job])]

    def _catch_up(self, job: str, epoch: int, last: int) -> list[Event | str]:
        """Asks for a snapshot if events up to the number ``last`` were missed, or the lighthouse is a new one."""
        is_known = job in self._cursors
        cursor = self._cursors[job]
        turn = cursor.turn(epoch)
        first = cursor.position(job) + 1
        if turn == "old" or (turn == "same" and first > last):
            return []
        why = RESTARTED if turn == "new" else f"{numbers(first, last)} missed and requested again"
        sentences = [f"{job}: {why}"] if is_known else []
        try:
            return [*sentences, *self.history(job)]
        except UnreachableError as error:
            return [*sentences, f"{job}: {error}"]

    def _take(self, event: Event) -> list[Event | str]:
        """Marks an event as read and returns it, preceded by a notice about any gap. Old events yield an empty list."""
        cursor = self._cursors[event.job]
        if cursor.turn(event.epoch) == "old" or event.sequence <= cursor.position(event.job):
            return []
        missing = self._skip_to(event.job, event.epoch, event.sequence - 1)
        cursor.advance(event.job, event.sequence)
        return [*missing, event]

    def _skip_to(self, job: str, epoch: int, last: int) -> list[str]:
        """Skips the unread events up to sequence number ``last``, and returns a notice that lists them."""
        cursor = self._cursors[job]
        if cursor.turn(epoch) == "old" or (first := cursor.position(job) + 1) > last:
            return []
        cursor.advance(job, last)
        if any(run.first <= first and last <= run.last for run in self._repeats.get(job, ())):
            return []
        return [f"{job}: {numbers(first, last)} no longer kept by the lighthouse"]


def numbers(first: int, last: int) -> str:
    """Formats a range of events as the start of a notice: ``event 7 was`` or ``events 7-9 were``."""
    return f"event {first} was" if first == last else f"events {first}-{last} were"
