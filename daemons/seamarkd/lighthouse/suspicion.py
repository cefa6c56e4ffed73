"""Defines the timeouts after which a silent node is suspected and then declared lost.

When a node's heartbeat is overdue, the lighthouse probes its agent. If the host responds, the agent is down or frozen
and gets a grace period to come back. A host that only other nodes can reach also gets the grace period, because the
network between it and the lighthouse has failed. If no node can reach the host, it is declared lost soon after.
"""

from __future__ import annotations

from typing import Literal, NamedTuple

from seamarkd.common.effects import ProbeResult

SLOWER_BEATS = ((2_500, 2.0), (100, 0.5))
"""Pairs of (minimum node count, heartbeat interval in seconds).

Large clusters use longer intervals because each heartbeat costs the lighthouse up to 0.1 ms.
"""

Verdict = Literal["", "agent down", "frozen", "cut off"]
"""The diagnosis of a silent node whose host is up. ``cut off`` means that only other nodes can reach it."""
VERDICTS: dict[ProbeResult, Verdict] = {"refused": "agent down", "accepted": "frozen", "silent": ""}


def beat_interval(nodes: int, shortest: float) -> float:
    """Returns the heartbeat interval, in seconds, for a cluster of ``nodes`` nodes."""
    return max(shortest, next((interval for least, interval in SLOWER_BEATS if nodes >= least), 0.0))


class Patience(NamedTuple):
    """Seconds of silence after which a node is suspected, and after which its host is lost."""

    suspect: float
    lost: float


def patience(interval: float, shortest: float) -> Patience:
    """Returns timeouts such that a node is suspected after one missed heartbeat and lost after two.

    Every node's heartbeat is due once between the two timeouts. If the lighthouse itself is cut off, all nodes are
    therefore suspected before the first would be declared lost.
    """
    return Patience(interval + 2 * shortest, 2 * interval + 3 * shortest)
