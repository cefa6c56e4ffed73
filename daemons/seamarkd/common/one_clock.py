"""Puts all times of an incident on the clock of the lighthouse's host.

Each process tells the seconds of its own host's clock, which starts with the host. The answer of a quorum reaches each
rank a moment after the lighthouse has sent it, and so shows how far the clock of the rank's host is ahead.
"""

from __future__ import annotations

from msgspec.structs import replace

from seamark.protocol.messages import Failure, Incident, Stamps
from seamarkd.common.timeline import MOMENTS

SAME_CLOCK = 1.0
"""Seconds that an answer may take. If a rank had it later, or before it was sent, the rank's clock is another one."""
LONGEST = 3_600.0
"""Seconds between a fault and its publication. A time that is further away is of a clock that is not known."""
EARLIER = 1e-3
"""Seconds by which the clocks of the processors of one host may differ."""


def on_one_clock(incident: Incident) -> Incident:
    """The incident with comparable times. Without an answered quorum, only the times of the lighthouse are certain."""
    by_node = _ahead(incident)
    ahead = {member.member: by_node.get(member.node, 0.0) for member in incident.members}
    return replace(
        incident,
        failures=[_moved(failure, by_node.get(failure.node, 0.0)) for failure in incident.failures],
        stamps={member: _moved_stamps(stamps, ahead.get(member, 0.0)) for member, stamps in incident.stamps.items()},
        started={member: at - ahead.get(member, 0.0) for member, at in incident.started.items()},
    )


def _ahead(incident: Incident) -> dict[str, float]:
    """By node: seconds by which its clock is ahead of the lighthouse's."""
    found: dict[str, float] = {}
    for member in incident.members:
        stamps = incident.stamps.get(member.member)
        if stamps is not None and stamps.answered >= 0 <= incident.quorum_at:
            late = stamps.answered - incident.quorum_at
            found[member.node] = min(late, found.get(member.node, late))
    return {node: late for node, late in found.items() if not -EARLIER <= late < SAME_CLOCK}


def _moved(failure: Failure, ahead: float) -> Failure:
    """A failure may have been seen on its node or by the lighthouse: the time nearer to its publication is right."""
    occurred, detected = (
        min(at, at - ahead, key=lambda one: abs(one - failure.published_at))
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
