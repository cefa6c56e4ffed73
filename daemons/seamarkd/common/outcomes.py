"""The outcome of an incident that a quorum has ended."""

from __future__ import annotations

from seamark._protocol.messages import CONTINUED_WITHOUT, REPAIRED, REPLACED, Incident


def lost_members(incident: Incident) -> set[str]:
    """Returns the ranks whose processes the incident has taken from the job."""
    return {failure.member for failure in incident.failures if failure.kind == "lost" and failure.rank >= 0}


def after_quorum(incident: Incident) -> str:
    """Returns the outcome of an incident from the members of the quorum that has followed it."""
    lost = lost_members(incident)
    if not lost:
        return REPAIRED
    return REPLACED if lost <= {member.member for member in incident.members} else CONTINUED_WITHOUT
