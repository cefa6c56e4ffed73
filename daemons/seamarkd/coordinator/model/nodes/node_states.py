"""The state of a node, as people read it: a word, the reason, and since when. Pure functions.

| state | meaning |
|---|---|
| up | takes workers |
| draining, drained | takes no workers, because it was asked to; some of its slots, or none, are still used |
| unhealthy | takes no more jobs, because a health check fails |
| quarantined | takes no more jobs until an operator says so, because its hardware seems to be bad |
| lost | is silent without having been asked to leave |
| left | is silent after it was asked to leave |
"""

from __future__ import annotations

from msgspec import Struct

from seamark._protocol.messages import Failure, Incident, NodeEvent
from seamarkd.common.detectors import follows_from_peer, is_bad_step
from seamarkd.coordinator.model.failures.script_errors import is_script_error
from seamarkd.coordinator.model.nodes.quarantine import Sign, Trial

ABSENT = frozenset({"lost", "left"})
LEAVING = frozenset({"draining", "drained"})
DAY = 86_400.0
DAYS_COUNTED = 7
"""Number of days, including today, over which faults are counted. Days start at midnight UTC."""
NO_FAULTS = frozenset({"left", "discarded", "joined", "restart", "injected"})
"""Kinds of causes that don't count as faults."""
DRAIN_FOR_QUARANTINE = "it is in quarantine: "
"""The beginning of the reason for a drain that the coordinator has ordered."""


class NodeRecord(Struct, frozen=True):
    """What is known of a node, also after a restart of the coordinator."""

    state: str
    reason: str
    since: float
    """Unix time of the last change of the state."""
    slots: int = 0
    faults: dict[int, int] = {}
    """Number of faults per day, keyed by days since 1970."""
    address: str = ""
    """The address that other nodes probe to see whether the host is up."""
    quarantine: str = ""
    """The evidence for which the node is in quarantine, whatever its state; empty if it is not."""
    trial: Trial | None = None
    signs: list[Sign] = []
    """The node's most recent failures that may have been caused by hardware, oldest first."""
    events: list[NodeEvent] = []
    """The node's most recent events, oldest first."""


def present_state(draining: str, unhealthy: str, used: int, cut_off: str = "", quarantine: str = "") -> tuple[str, str]:
    """Returns the state and reason of a live node with ``used`` slots in use.

    ``cut_off`` says which other nodes it can't reach. It stays up, because it can run jobs without them.
    """
    if quarantine and (not draining or draining.startswith(DRAIN_FOR_QUARANTINE)):
        return "quarantined", quarantine
    if draining:
        return "draining" if used else "drained", draining
    return ("unhealthy", unhealthy) if unhealthy else ("up", cut_off)


def absent_state(before: NodeRecord, reason: str) -> tuple[str, str]:
    """State and reason of a node that is silent for this reason. A node that was asked to leave is not lost."""
    if before.state in LEAVING:
        return "left", before.reason
    return "lost", f"{reason}; before that: {before.reason}" if before.reason else reason


def with_fault(faults: dict[int, int], at: float) -> dict[int, int]:
    """Returns the daily fault counts with a fault added at Unix time ``at``, and with expired days dropped."""
    today = int(at // DAY)
    recent = {day: count for day, count in faults.items() if day > today - DAYS_COUNTED}
    return recent | {today: recent.get(today, 0) + 1}


def recent_faults(faults: dict[int, int], at: float) -> int:
    """How many faults there were in the last ``DAYS_COUNTED`` days before this Unix time."""
    return sum(count for day, count in faults.items() if day > int(at // DAY) - DAYS_COUNTED)


def begins_fault(incident: Incident, failure: Failure) -> bool:
    """Whether a new failure counts as a fault of its node. An incident counts at most once per node.

    Script errors and errors that only report a lost peer don't count. The loss of a node is counted once elsewhere, not
    for each of its jobs.
    """
    return (
        _is_fault(failure) and sum(other.node == failure.node and _is_fault(other) for other in incident.failures) == 1
    )


def _is_fault(failure: Failure) -> bool:
    cause = failure.cause
    is_of_others = follows_from_peer(cause) or is_bad_step(cause) or is_script_error(cause)
    return failure.node != "" and not is_of_others and cause.kind != "node" and cause.kind not in NO_FAULTS
