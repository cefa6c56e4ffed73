"""Splits an incident into the phases of its restart.

A phase ends when the *last* rank completes it, as timed by that rank. The time of a phase that no process recorded
("not observed") is attributed to the next phase, so that the phases sum to the total.

All timestamps are first converted to the clock of the lighthouse's host. Each process reports its own host's monotonic
time, which starts at boot. A quorum response reaches each rank just after the lighthouse sends it, which gives the
clock offset of the rank's host.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from dataclasses import dataclass

from msgspec.structs import replace

from seamark._base.shortening import listed
from seamark._protocol.messages import Failure, Incident, Stamps

MOMENTS = tuple(
    name for name in Stamps.__struct_fields__ if name not in ("repeated_steps", "state_source", "step", "pause")
)
"""The fields of ``Stamps`` that are times."""
SOURCES = {
    "ranks": "the memory of the ranks",
    "memory": "the host's memory",
    "other host": "the memory of another host",
    "disk": "the disk",
    "new": "the script's setup",
}
"""Descriptions of the sources from which a rank can restore its state, nearest first."""
SAME_CLOCK = 1.0
"""Maximum latency of a quorum response, in seconds. A larger or negative latency implies a different clock."""
LONGEST = 3_600.0
"""Maximum seconds between a fault and its publication. A timestamp further away comes from an unknown clock."""
EARLIER = 1e-3
"""Seconds by which the clocks of one host's CPUs may differ."""


@dataclass(frozen=True, slots=True)
class Segment:
    """One phase of a restart.

    ``begin`` and ``end`` are seconds since the start of the incident. ``end`` is None if the phase was not observed.
    """

    name: str
    begin: float
    end: float | None
    rank: int | None
    """The last rank to complete this phase."""

    @property
    def duration(self) -> float | None:
        return None if self.end is None else self.end - self.begin


def segments(incident: Incident) -> list[Segment]:
    culprit = incident.failures[0]
    ranks = {member.member: rank for rank, member in enumerate(incident.members)}
    survivors = {member: stamps for member, stamps in incident.stamps.items() if stamps.left >= 0}
    opened = min(failure.detected_at for failure in incident.failures)
    start = beginning(incident)
    published = min(failure.published_at for failure in incident.failures)

    def last(stamps: Iterable[tuple[str, Stamps]], field: Callable[[Stamps], float]) -> tuple[float, int | None]:
        times = [(field(own), ranks.get(member)) for member, own in stamps]
        return max(times, default=(-1.0, None), key=lambda item: item[0])

    everyone = incident.stamps.items()
    kept = survivors.items()
    of_state = [
        ("state agreed", last(everyone, lambda own: own.state_agreed)),
        ("state transferred", last(everyone, lambda own: own.state_ready)),
    ]
    moments: list[tuple[str, tuple[float, int | None]]] = [
        ("failure detected", (opened if culprit.occurred_at >= 0 or incident.standstill else -1.0, None)),
        ("failure published", (published, None)),
        ("ranks notified", last(kept, lambda own: own.told)),
        ("groups aborted", last(kept, lambda own: own.aborted)),
        ("function left", last(kept, lambda own: own.left)),
        ("all asked to join", last(everyone, lambda own: own.joined)),
        ("quorum answered", last(everyone, lambda own: own.answered)),
        ("process group up", last(everyone, lambda own: own.group_ready)),
        *((name, (moment, rank)) for name, (moment, rank) in of_state if moment >= 0),
        ("first step done", last(everyone, lambda own: own.first_step)),
    ]
    rows: list[Segment] = []
    reached = 0.0
    for name, (moment, rank) in moments:
        if moment < 0:
            rows.append(Segment(name, reached, None, None))
            continue
        end = max(reached, moment - start)
        rows.append(Segment(name, reached, end, rank))
        reached = end
    return rows


def beginning(incident: Incident) -> float:
    """Returns an incident's start time: when its cause occurred, else when the ranks stalled or it was detected."""
    occurred, detected = incident.failures[0].occurred_at, min(failure.detected_at for failure in incident.failures)
    return occurred if occurred >= 0 else detected - incident.standstill


def total(rows: list[Segment]) -> float:
    """Seconds from the beginning of the incident to the end of the last observed phase."""
    return max((row.end for row in rows if row.end is not None), default=0.0)


def cost(incident: Incident) -> str:
    """Describes an incident's cost in rank-seconds, summing the time until each rank completed its next step."""
    start = beginning(incident)
    ends = [max(getattr(stamps, name) for name in MOMENTS) for stamps in incident.stamps.values()]
    text = f"{sum(max(0.0, end - start) for end in ends):.2f} rank-seconds"
    return f"the hang itself, and {text}" if incident.failures[0].cause.kind == "hang" else text


def repeated_steps(incident: Incident) -> int:
    """Returns the number of completed steps that the ranks recomputed, or -1 if unknown."""
    if (told := _repeated_by_ranks(incident)) >= 0:
        return told
    # No host has its memory any more, but the coordinator has heard of nearly all steps.
    step = restored_step(incident)
    return max(0, incident.last_step - step) if step >= 0 and incident.last_step > 0 else -1


def _repeated_by_ranks(incident: Incident) -> int:
    return max((stamps.repeated_steps for stamps in incident.stamps.values()), default=-1)


def restored_step(incident: Incident) -> int:
    """Returns the number of completed steps in the state from which the ranks resumed, or -1 if unknown."""
    return max((stamps.step for stamps in incident.stamps.values()), default=-1)


def repeated(incident: Incident) -> str:
    """Describes how many completed steps the ranks recomputed. Returns an empty string if unknown."""
    steps = repeated_steps(incident)
    is_exact = _repeated_by_ranks(incident) >= 0
    count = (steps or "no finished") if is_exact else f"at least {steps}" if steps else "no known"
    return f"{count} {'step' if steps < 2 else 'steps'} repeated" if steps >= 0 else ""


def pause(incident: Incident) -> float:
    """Seconds from the last step before the incident to the first one after it; 0 if there is none yet.

    Only ranks whose run Seamark tracks know their last step. For other ranks, the pause starts at the failure.
    """
    if measured := _pause_by_ranks(incident) or incident.longest_pause:
        return measured
    if incident.next_iteration < 0:
        return restart_seconds(incident) or 0.0
    # The phases take long to compute for thousands of ranks, so that is left until the last one has reported.
    if len(incident.stamps) < len(incident.members) or all(one.first_step < 0 for one in incident.stamps.values()):
        return 0.0
    return total(segments(on_one_clock(incident)))


def _pause_by_ranks(incident: Incident) -> float:
    """Returns the shortest pause that a rank measured, or 0 if there is none.

    The minimum is used because a host that the job has returned to remembers an older step.
    """
    return min(filter(None, (stamps.pause for stamps in incident.stamps.values())), default=0.0)


def outcome(incident: Incident) -> list[tuple[str, str]]:
    """Returns (label, text) pairs on the restored state and the length of the pause. All front ends show these."""
    step, origin, seconds = restored_step(incident), state_origin(incident), pause(incident)
    at = f"step {step}" if step > 0 else ""
    state = (": " if len(state_sources(incident)) > 1 else " ").join(filter(None, (at, origin)))
    if measured := _pause_by_ranks(incident):
        paused = f"{format_duration(measured)} from the last step to the next one"
    elif incident.longest_pause:
        paused = f"about {seconds:.0f} s from the last step that the coordinator knew of to the next one"
    else:
        paused = f"{format_duration(seconds)} from the failure to the next step" if seconds and incident.closed else ""
    facts = [("state", ", ".join(filter(None, (state, repeated(incident))))), ("pause", paused)]
    return [(name, text) for name, text in facts if text]


def format_duration(seconds: float) -> str:
    """Formats a duration, for example ``84 ms`` or ``12.3 s``."""
    return f"{seconds * 1e3:.0f} ms" if seconds < 1 else f"{seconds:.1f} s"


def state_sources(incident: Incident) -> dict[str, list[int]]:
    """Maps each source of restored state to the ranks that used it, nearest source first."""
    ranks = {member.member: rank for rank, member in enumerate(incident.members)}
    found: dict[str, list[int]] = {source: [] for source in SOURCES}
    for member, stamps in incident.stamps.items():
        place = member.rpartition("/")[2]
        found.setdefault(stamps.state_source, []).append(ranks.get(member, int(place) if place.isdecimal() else -1))
    return {source: sorted(users) for source, users in found.items() if source and users}


def state_origin(incident: Incident) -> str:
    """Describes where the ranks restored their state from. Returns an empty string if unknown."""
    sources = state_sources(incident)
    if len(sources) == 1:
        return "".join(f"from {SOURCES.get(source, source)}" for source in sources)
    return "; ".join(
        f"{'ranks' if len(ranks) > 1 else 'rank'} {listed(ranks)} from {SOURCES.get(source, source)}"
        for source, ranks in sources.items()
    )


def restart_seconds(incident: Incident) -> float | None:
    """Returns the duration of a process restart without a quorum, or None if no rank has completed a step.

    It is measured from the publication of the failure until the last rank completes its first step.
    """
    last = max((stamps.first_step for stamps in incident.stamps.values()), default=-1.0)
    return max(0.0, last - min(failure.published_at for failure in incident.failures)) if last >= 0 else None


def on_one_clock(incident: Incident) -> Incident:
    """Returns the incident with its timestamps converted to the lighthouse's clock.

    Without a quorum response, the clock offsets are unknown, and only the lighthouse's own timestamps are reliable.
    """
    by_node = _ahead(incident)
    ahead = {member.member: by_node.get(member.node, 0.0) for member in incident.members}
    return replace(
        incident,
        failures=[_moved(failure, by_node.get(failure.node, 0.0)) for failure in incident.failures],
        stamps={member: _moved_stamps(stamps, ahead.get(member, 0.0)) for member, stamps in incident.stamps.items()},
        started={member: at - ahead.get(member, 0.0) for member, at in incident.started.items()},
    )


def _ahead(incident: Incident) -> dict[str, float]:
    """Maps each node with a different clock to the seconds by which it is ahead of the lighthouse's clock."""
    found: dict[str, float] = {}
    for member in incident.members:
        stamps = incident.stamps.get(member.member)
        if stamps is not None and stamps.answered >= 0 <= incident.quorum_at:
            late = stamps.answered - incident.quorum_at
            found[member.node] = min(late, found.get(member.node, late))
    return {node: late for node, late in found.items() if not -EARLIER <= late < SAME_CLOCK}


def _moved(failure: Failure, ahead: float) -> Failure:
    """Converts a failure's timestamps to the lighthouse's clock.

    Either the node or the lighthouse may have recorded them, so the interpretation closer to the publication time is
    used.
    """
    occurred, detected = (
        min(at, at - ahead, key=lambda moment: abs(moment - failure.published_at))
        for at in (failure.occurred_at, failure.detected_at)
    )
    return replace(
        failure,
        occurred_at=occurred if failure.occurred_at >= 0 and _is_near(occurred, failure) else -1.0,
        detected_at=detected if _is_near(detected, failure) else failure.published_at,
    )


def _is_near(at: float, failure: Failure) -> bool:
    return abs(at - failure.published_at) < LONGEST


def _moved_stamps(stamps: Stamps, ahead: float) -> Stamps:
    times = {name: getattr(stamps, name) for name in MOMENTS}
    return replace(stamps, **{name: at - ahead for name, at in times.items() if at >= 0})
