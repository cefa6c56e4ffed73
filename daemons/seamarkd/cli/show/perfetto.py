"""Draws the incidents of a job for Perfetto (ui.perfetto.dev), in Chrome's JSON format for traces.

Each rank has a track with the phases of its restarts. An arrow leads from each fault to the ranks that were told of it.
"""

from __future__ import annotations

import json
from collections.abc import Iterable, Iterator, Sequence
from itertools import count, pairwise
from pathlib import Path
from typing import Any

from seamark._protocol.messages import Incident, Stamps
from seamarkd.common.detectors import kind_in_words
from seamarkd.common.jobs import first_line
from seamarkd.common.timeline import beginning, on_one_clock, segments, total
from seamarkd.remote.errors import CommandError
from seamarkd.views.failures import began_at

PHASES = {
    "told": "",
    "aborted": "abort the process groups",
    "left": "leave the function",
    "joined": "ask to join",
    "answered": "wait for the quorum",
    "group_ready": "make the process group",
    "state_agreed": "agree on the state",
    "state_ready": "transfer the state",
    "first_step": "do the first step",
}
"""Maps the ``Stamps`` field that ends each restart phase to the phase's label, in chronological order."""
PROCESS = 1
INCIDENTS = 0
"""The track of the incidents, above those of the ranks."""
SHORTEST = 1e-6
"""Minimum duration of a slice, in seconds. A flow arrow can't end at a zero-length event."""

Event = dict[str, Any]


def write_trace(path: Path, job: str, incidents: Sequence[Incident]) -> None:
    """Writes a job's incidents to ``path`` as a Perfetto trace.

    Raises:
        CommandError: the file can't be written.
    """
    try:
        path.write_text(json.dumps(trace(job, incidents)))
    except OSError as error:
        raise CommandError(f"--perfetto: can't write {path}: {error.strerror}") from None


def trace(job: str, incidents: Iterable[Incident]) -> dict[str, Any]:
    """Returns the trace as JSON-serializable data, with timestamps relative to the first event."""
    shown = [on_one_clock(incident) for incident in incidents]
    tracks = _tracks(shown)
    arrows = count(1)
    events = [event for incident in shown for event in _incident(incident, tracks, arrows)]
    start = min((event["ts"] for event in events), default=0.0)
    for event in events:
        event["ts"] = round((event["ts"] - start) * 1e6, 3)
        if "dur" in event:
            event["dur"] = round(event["dur"] * 1e6, 3)
    _end_before_next(events)
    names = {"": "incidents"} | {member: _title(member) for member in tracks}
    labels = [_label("process_name", INCIDENTS, name=f"job {job}")]
    for member, name in names.items():
        track = tracks.get(member, INCIDENTS)
        labels += [_label("thread_name", track, name=name), _label("thread_sort_index", track, sort_index=track)]
    return {"traceEvents": [*labels, *sorted(events, key=lambda event: event["ts"])], "displayTimeUnit": "ms"}


def _end_before_next(events: Iterable[Event]) -> None:
    """Shortens overlapping slices of a track, because Perfetto would draw them as nested calls."""
    last: dict[int, Event] = {}
    for event in sorted((event for event in events if event["ph"] == "X"), key=lambda event: event["ts"]):
        before = last.get(event["tid"])
        if before is not None:
            before["dur"] = min(before["dur"], round(event["ts"] - before["ts"], 3))
        last[event["tid"]] = event


def _tracks(incidents: Iterable[Incident]) -> dict[str, int]:
    """Maps each member to its track number. A member keeps its track when its rank or process changes."""
    found = {member.member for incident in incidents for member in incident.members}
    found |= {failure.member for incident in incidents for failure in incident.failures}
    return {member: track for track, member in enumerate(sorted(found, key=_order), INCIDENTS + 1)}


def _order(member: str) -> tuple[bool, int, str]:
    number = member.rpartition("/")[2]
    return (False, int(number), member) if number.isdecimal() else (True, 0, member)


def _title(member: str) -> str:
    number = member.rpartition("/")[2]
    return f"rank {number}" if number.isdecimal() else member


def _label(kind: str, track: int, **values: object) -> Event:
    return {"ph": "M", "name": kind, "pid": PROCESS, "tid": track, "args": values}


def _slice(name: str, track: int, begin: float, end: float, **values: object) -> Event:
    duration = max(SHORTEST, end - begin)
    return {"ph": "X", "name": name, "pid": PROCESS, "tid": track, "ts": begin, "dur": duration, "args": values}


def _arrow(kind: str, number: int, track: int, at: float) -> Event:
    end = {"bp": "e"} if kind == "f" else {}
    return {"ph": kind, "name": "told", "cat": "fault", "id": number, "pid": PROCESS, "tid": track, "ts": at, **end}


def _incident(incident: Incident, tracks: dict[str, int], arrows: Iterator[int]) -> Iterator[Event]:
    culprit = incident.failures[0]
    begin = beginning(incident)
    title = f"#{incident.number} {_title(culprit.member)} {kind_in_words(culprit)}"
    yield _slice(title, INCIDENTS, begin, begin + total(segments(incident)), iteration=incident.iteration)
    for failure in incident.failures:
        cause = failure.cause
        yield _slice(
            f"{kind_in_words(failure)}: {first_line(cause.text)}",
            tracks[failure.member],
            began_at(failure),
            failure.published_at,
            cause=cause.kind,
            detector=failure.detector,
            node=failure.node,
        )
    for member, stamps in incident.stamps.items():
        if member not in tracks:
            continue
        track = tracks[member]
        yield from _phases(stamps, track, incident.started.get(member, -1.0))
        if stamps.told >= 0:
            number = next(arrows)
            yield _arrow("s", number, tracks[culprit.member], begin)
            yield _arrow("f", number, track, stamps.told)


def _phases(stamps: Stamps, track: int, forked_at: float) -> Iterator[Event]:
    seen = [(name, at) for name in PHASES if (at := getattr(stamps, name)) >= 0]
    if seen and 0 <= forked_at < seen[0][1]:
        yield _slice("start a new process", track, forked_at, seen[0][1])
    for (_, begin), (name, end) in pairwise(seen):
        if end > begin:
            yield _slice(PHASES[name], track, begin, end)
