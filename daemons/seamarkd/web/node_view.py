"""Builds the view model of a node's page, without I/O."""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

from seamark._base.shortening import listed
from seamark._protocol.messages import CoordinatorStatus, LighthouseStatus, NodeEvent, NodeStatus
from seamarkd.views.status import NodeRow, assess
from seamarkd.web.tones import Tone

_TONES: dict[str, Tone] = {
    **dict.fromkeys(("up", "cleared"), "good"),
    **dict.fromkeys(("unhealthy", "quarantined", "lost"), "bad"),
}
"""The display tone for each kind of node event. Unlisted kinds are shown as warnings."""


class NodeView(NamedTuple):
    """The content of a node's page."""

    row: NodeRow
    status: NodeStatus
    ranks: dict[str, str]
    """Maps each job to a formatted list of its ranks on this node."""
    events: list[tuple[NodeEvent, Tone]]
    """The node's events with their severities, newest first."""


def node_view(
    name: str, coordinator: CoordinatorStatus, lighthouse: LighthouseStatus | str, events: Sequence[NodeEvent]
) -> NodeView | None:
    """Builds a node's page from its ``events`` (oldest first). Returns None if the node is unknown."""
    status = next((node for node in (*coordinator.nodes, *coordinator.absent_nodes) if node.node == name), None)
    if status is None:
        return None
    here = {
        job: [member.rank for member in members if member.node == name] for job, members in coordinator.members.items()
    }
    return NodeView(
        row=next(row for row in assess(coordinator, lighthouse).nodes if row.name == name),
        status=status,
        ranks={job: listed(ranks) for job, ranks in here.items() if ranks},
        events=[(event, _TONES.get(event.kind, "warn")) for event in reversed(events)],
    )
