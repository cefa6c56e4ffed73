"""A training on two of three hosts, whose ranks are killed, drained away, or lost with their host."""

from __future__ import annotations

import contextlib
import json
import os
import shutil
import signal
from pathlib import Path
from typing import Any

import psutil

from harness.hosts import Hosts
from harness.network import Host, Network
from harness.provenance import REPOSITORY

SCRIPT = REPOSITORY / "benchmarks" / "training" / "train_moving.py"
RANKS = 2
PATIENCE = 150.0
WARM = "this node is its warm spare"
"""In the log of an agent."""


class Moving(Hosts):
    """The hosts and their job. The network has four hosts."""

    def __init__(self, home: Path, network: Network) -> None:
        super().__init__(home, network, slots=1)

    def environment(self, host: Host, name: str) -> dict[str, str]:
        """What a process under this name has on this host."""
        path = os.pathsep.join(str(REPOSITORY / part) for part in ("client", "daemons"))
        return super().environment(host, name) | {"PYTHONPATH": path, "GLOO_SOCKET_IFNAME": "tun0"}

    def train(self, kind: str, step: float) -> None:
        """Starts the job, with steps of so many seconds, and waits for its first ones."""
        self.run("job", "--nnodes", str(RANKS), "--max-restarts", "100", str(SCRIPT), kind, str(self.home), str(step))
        self.wait_steps(5)

    def lines(self) -> list[dict[str, Any]]:
        """A line for each step of each rank."""
        path = self.home / "steps.jsonl"
        text = path.read_text() if path.exists() else ""
        return [json.loads(line) for line in text.splitlines(keepends=True) if line.endswith("\n")]

    def last(self, rank: int) -> dict[str, Any]:
        """The latest line of a rank."""
        return next(line for line in reversed(self.lines()) if line["rank"] == rank)

    def finished(self) -> list[float]:
        """For each step: when all ranks had finished it for the first time."""
        first: dict[int, dict[int, float]] = {}
        for line in self.lines():
            first.setdefault(line["step"], {}).setdefault(line["rank"], line["at"])
        return [max(ranks.values()) for _, ranks in sorted(first.items()) if len(ranks) == RANKS]

    def wait_steps(self, count: int) -> None:
        """Until all ranks have finished so many more steps."""
        goal = len(self.finished()) + count
        self.wait(f"step {goal}", lambda: len(self.finished()) >= goal, PATIENCE)

    def wait_replaced(self, pid: int) -> None:
        """Until the job makes steps without this process."""
        self.wait("a new process", lambda: all(self.last(rank)["pid"] != pid for rank in range(RANKS)), PATIENCE)
        self.wait_steps(3)

    def free_node(self) -> str:
        """The node without a rank."""
        (node,) = self.nodes.keys() - {self.last(rank)["node"] for rank in range(RANKS)}
        return str(node)

    def times_warm(self, node: str) -> int:
        """How often the node's agent has said that it is warm."""
        return (self.home / node / "output").read_text().count(WARM)

    def power_off(self, node: str) -> None:
        """The network goes first, so that no other host hears of the end of the processes."""
        self.network.cut(self.nodes[node])
        agent = self.agents[node]
        for process in (psutil.Process(agent.pid), *psutil.Process(agent.pid).children(recursive=True)):
            with contextlib.suppress(psutil.NoSuchProcess):
                process.send_signal(signal.SIGKILL)
        agent.wait()

    def boot(self, node: str) -> None:
        """The host is back, with an empty disk."""
        for directory in ("run", "state"):
            shutil.rmtree(self.home / node / directory)
        self.network.mend()
        self.start_agent(node)
        self.wait(f"node {node}", lambda: self.hears(node))
