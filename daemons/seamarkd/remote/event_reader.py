"""Puts the lighthouse's events in order: ``seamark events`` prints each one once, and says which ones were missed."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field

from seamark.protocol.messages import CompletedEvent, Event, EventBeat, Snapshot
from seamarkd.remote.errors import UnreachableError


@dataclass(slots=True)
class Reader:
    """Returns each event once and in order, with sentences about missed events between them."""

    snapshot: Callable[[str], Snapshot | None]
    _at: dict[str, tuple[int, int]] = field(default_factory=dict, init=False)
    """By job: the epoch and number of the last event that was returned."""

    def history(self, job: str) -> list[Event | str]:
        """The events of a job until now."""
        answer = self.snapshot(job)
        return [] if answer is None else self._take(answer)

    def event(self, event: Event) -> list[Event | str]:
        """What to print for an event of the subscription."""
        epoch, last = self._at.get(event.job, (0, 0))
        if (event.epoch, event.sequence) <= (epoch, last):
            return []
        if event.epoch == epoch and event.sequence == last + 1:
            self._at[event.job] = (event.epoch, event.sequence)
            return [event]
        out = self._missed(event.job, event.epoch, event.sequence - 1)
        if (event.epoch, event.sequence) > self._at.get(event.job, (0, 0)):
            out += self._gap(event.job, event.epoch, event.sequence)
            out.append(event)
        return out

    def beat(self, beat: EventBeat, only: str | None) -> list[Event | str]:
        """What to print for the lighthouse's beat: its numbers show whether the last events of a job were missed."""
        out: list[Event | str] = []
        for job, latest in beat.latest.items():
            if only in (None, job) and (beat.epoch, latest) > self._at.get(job, (0, 0)):
                out += self._missed(job, beat.epoch, latest)
        return out

    def _missed(self, job: str, epoch: int, until: int) -> list[Event | str]:
        known, last = self._at.get(job, (0, 0))
        out: list[Event | str] = []
        if known and epoch != known:
            out.append(f"{job}: the lighthouse was restarted and numbers its events from 1 again")
        elif known and until > last:
            out.append(f"{job}: {numbers(last + 1, until)} missed and requested again")
        try:
            answer = self.snapshot(job)
        except UnreachableError as error:
            return [*out, f"{job}: {error}"]
        if answer is not None and (answer.epoch, answer.sequence) > (known, last):
            out += self._take(answer)
        elif known != epoch:
            self._at[job] = (epoch, 0)
        return out

    def _take(self, answer: Snapshot) -> list[Event | str]:
        kept: dict[int, Event] = {event.sequence: event for event in answer.failures}
        kept |= {event.sequence: event for event in answer.quorums}
        kept |= {event.sequence: event for event in answer.recovered}
        if answer.completed and answer.sequence not in kept:
            group = answer.quorums[-1].group if answer.quorums else ""
            kept[answer.sequence] = CompletedEvent(answer.job, group, answer.epoch, answer.sequence)
        out: list[Event | str] = []
        for sequence in sorted(kept):
            if (answer.epoch, sequence) > self._at.get(answer.job, (0, 0)):
                out += self._gap(answer.job, answer.epoch, sequence)
                out.append(kept[sequence])
        out += self._gap(answer.job, answer.epoch, answer.sequence + 1)
        self._at[answer.job] = (answer.epoch, answer.sequence)
        return out

    def _gap(self, job: str, epoch: int, sequence: int) -> list[Event | str]:
        """Moves on to this number; the sentence says which events before it the lighthouse no longer has."""
        known, last = self._at.get(job, (0, 0))
        first = last + 1 if known == epoch else 1
        self._at[job] = (epoch, sequence)
        if first >= sequence:
            return []
        return [f"{job}: {numbers(first, sequence - 1)} no longer kept by the lighthouse"]


def numbers(first: int, last: int) -> str:
    """``event 7 was`` or ``events 7-9 were``."""
    return f"event {first} was" if first == last else f"events {first}-{last} were"
