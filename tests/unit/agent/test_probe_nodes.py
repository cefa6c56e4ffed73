"""An agent finds out which other nodes it can't reach, on sockets of this process."""

from __future__ import annotations

import asyncio
import socket
from collections.abc import Iterator
from contextlib import ExitStack

import pytest

from seamark._protocol.messages import ProbeNodes
from seamarkd.agent.actions.probe_nodes import unreachable
from seamarkd.agent.rules.core import Agent
from seamarkd.agent.rules.effects import Probe, ToCoordinator, ToLighthouse


@pytest.fixture
def addresses() -> Iterator[dict[str, str]]:
    """By name: an address that accepts connections, one that refuses them, and one that does not react."""
    with ExitStack() as opened:
        names = ("accepts", "refuses", "silent")
        sockets = {name: opened.enter_context(socket.create_server(("127.0.0.1", 0))) for name in names[::2]}
        sockets["refuses"] = opened.enter_context(socket.socket())
        sockets["refuses"].bind(("127.0.0.1", 0))
        # The kernel drops further connections when the queue of a listener is full.
        sockets["silent"].listen(0)
        for _ in range(3):
            waiting = opened.enter_context(socket.socket())
            waiting.setblocking(False)
            waiting.connect_ex(sockets["silent"].getsockname())
        yield {name: f"tcp://127.0.0.1:{sockets[name].getsockname()[1]}" for name in names}


def test_only_a_node_that_does_not_react_is_unreachable(addresses: dict[str, str]) -> None:
    assert asyncio.run(unreachable(addresses)) == ["silent"]


def test_the_agent_probes_when_a_daemon_asks() -> None:
    agent = Agent("here", lambda: "i")
    question = ProbeNodes(7, {"b": "tcp://b:1"})
    assert agent.from_coordinator(0.0, question) == [Probe(7, {"b": "tcp://b:1"}, ToCoordinator)]
    assert agent.from_lighthouse(0.0, question) == [Probe(7, {"b": "tcp://b:1"}, ToLighthouse)]
