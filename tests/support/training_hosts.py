"""Hosts in network namespaces that run a job of ``together.py``."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from harness.hosts import Hosts
from harness.network import Network, NoNamespaces
from support.standalone import descendants_of, wait_for


@contextmanager
def hosts_of(home: Path, nodes: int, agents: int | None = None) -> Iterator[Hosts]:
    """A head and so many nodes, of which the first have an agent."""
    try:
        joined = Network(nodes + 1)
    except (NoNamespaces, OSError) as error:
        pytest.skip(f"needs root, network namespaces and TUN devices: {error}")
    with joined, Hosts(home, joined, slots=1, agents=agents) as made:
        yield made
    wait_for("processes of the hosts to end", lambda: not descendants_of(str(home)), 20.0)
