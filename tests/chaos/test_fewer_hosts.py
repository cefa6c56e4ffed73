"""A cluster that gets smaller on purpose has no problem, and one that has lost hosts has one until it is told so."""

from __future__ import annotations

import signal
from pathlib import Path

import pytest

from harness.hosts import Hosts
from support.training_hosts import hosts_of

pytestmark = [pytest.mark.long, pytest.mark.chaos]


def states(hosts: Hosts) -> dict[str, str]:
    """By node, its state."""
    coordinator = hosts.status()["coordinator"] or {"nodes": [], "absent_nodes": []}
    return {node["node"]: node["state"] for node in (*coordinator["nodes"], *coordinator["absent_nodes"])}


def test_most_hosts_are_stopped_in_order_at_once(tmp_path_factory: pytest.TempPathFactory) -> None:
    home: Path = tmp_path_factory.mktemp("s")
    with hosts_of(home, 3) as hosts:
        for node in "bc":
            hosts.agents[node].send_signal(signal.SIGTERM)
        assert [hosts.agents[node].wait(30.0) for node in "bc"] == [143, 143]
        hosts.wait("the lighthouse to hear one", lambda: len(hosts.status()["lighthouse"]["nodes"]) == 1)

        def left() -> bool:
            assert hosts.status()["problems"] == []
            return states(hosts) == {"b": "left", "c": "left", "d": "up"}

        hosts.wait("the coordinator to notice", left)


def test_most_hosts_are_lost_at_once_and_removed(tmp_path_factory: pytest.TempPathFactory) -> None:
    home: Path = tmp_path_factory.mktemp("s")
    with hosts_of(home, 3) as hosts:
        for node in "bc":
            hosts.network.cut(hosts.nodes[node])
        hosts.wait("the lighthouse to say so", lambda: "2 of 3 nodes are silent at once" in str(hosts.status()))
        for node in "bc":
            hosts.wait(f"{node} to be removed", lambda node=node: "is removed" in hosts.command("forget", node))
        hosts.wait("a smaller suite", lambda: hosts.status()["problems"] == [])
        assert states(hosts) == {"d": "up"}
        hosts.network.mend()
        hosts.wait("them to be back", lambda: states(hosts) == dict.fromkeys("bcd", "up"))
