"""Decides which host gets a node name when agents on two hosts register with it.

An agent on the same host as the last one is its successor, and gets the name at once. An agent on another host is a
clone, or a replacement with a new address. So it waits until the holder of the name has either sent another heartbeat
or stayed silent.
"""

from __future__ import annotations

from typing import Literal

from msgspec import Struct

from seamark._base.shortening import listed
from seamark._protocol.interfaces import host_of
from seamarkd.coordinator.model.cluster import Node

HELD = 2.0
"""Seconds after its last heartbeat for which a node keeps its name. Nodes send two heartbeats per second."""
HELD_AGAINST_REFUSED = 30.0
"""Seconds after its last heartbeat for which a node keeps its name against a previously refused host.

systemd keeps restarting the refused agent, which must not get the name while the holder's agent restarts.
"""
IN_FLIGHT = 0.5
"""Seconds after a claim during which a heartbeat of the holder proves nothing, as it may have been in flight."""
SHOWN = 300.0
"""Seconds for which a refused claim is listed among the node's problems."""


class Claim(Struct):
    """An agent's request for a node name that an agent on another host holds."""

    route: bytes
    since: float
    refused: bool = False
    """Whether this agent, or an earlier agent on its host, was refused."""


class NameClaims:
    """The recent claims, by node and by the host that has made them."""

    def __init__(self) -> None:
        self._claims: dict[str, dict[str, Claim]] = {}

    def decide(
        self, now: float, name: str, holder: Node | None, route: bytes, address: str
    ) -> Literal["accept", "wait", "refuse"]:
        """Decides whether the agent at ``route`` and ``address`` gets the name.

        An agent that must wait registers again.
        """
        host = host_of(address)
        claim = self._claims.get(name, {}).pop(host, Claim(route, now))
        held = HELD_AGAINST_REFUSED if claim.refused else HELD
        if holder is None or holder.route == route or host_of(holder.address) == host or now - holder.last_beat > held:
            return "accept"
        since = claim.since if claim.route == route else now
        both_live = holder.last_beat > since + IN_FLIGHT
        self._claims.setdefault(name, {})[host] = Claim(route, since, claim.refused or both_live)
        return "refuse" if both_live else "wait"

    def problems(self, now: float, name: str, holder: Node) -> list[str]:
        """The sentence about the hosts that were lately refused this name, if there are any. Forgets older claims."""
        recent = {host: claim for host, claim in self._claims.pop(name, {}).items() if now - claim.since < SHOWN}
        if recent:
            self._claims[name] = recent
        refused = [host for host, claim in recent.items() if claim.refused]
        return [in_use(name, holder, listed(refused))] if refused else []


def in_use(name: str, holder: Node, others: str) -> str:
    """Why the agents at the addresses ``others`` can't have the name."""
    return (
        f"the name {name} is in use by the host at {host_of(holder.address)}, so the agent at {others} was refused: "
        "give each host its own name (host name or agent.node) and key"
    )
