"""A lost node stays in ``seamark status`` until it is back or is removed, also after restarts of the coordinator."""

from __future__ import annotations

import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import pytest

from support.standalone import wait_for
from support.suite import Suite, suite

pytestmark = pytest.mark.suite

NODE = "gpu-7"


class OtherHost:
    """An agent that no supervisord starts again, as on a host that can be lost."""

    def __init__(self, made: Suite) -> None:
        self._made = made
        self._process: subprocess.Popen[bytes] | None = None

    def start(self) -> None:
        program = "from seamarkd.agent.main import main; main()"
        command = [sys.executable, "-c", program, "--node", "gpu", "--instance", "7"]
        with (self._made.home / "agent.log").open("a") as output:
            self._process = subprocess.Popen(command, env=self._made.env, stdout=output, stderr=output)
        wait_for("the node", lambda: NODE in present(self._made), 30.0)
        self._made.wait_healthy()

    def end(self, signum: int) -> int:
        """Sends this signal, and returns the exit code."""
        if self._process is None:
            return 0
        self._process.send_signal(signum)
        code = self._process.wait(60.0)
        self._process = None
        return code


@contextmanager
def other_host(made: Suite) -> Iterator[OtherHost]:
    host = OtherHost(made)
    try:
        yield host
    finally:
        host.end(signal.SIGKILL)


def present(made: Suite) -> list[str]:
    coordinator = made.status()["coordinator"]
    return [node["node"] for node in coordinator["nodes"]] if coordinator else []


def absent(made: Suite) -> list[dict[str, Any]]:
    coordinator = made.status()["coordinator"]
    return list(coordinator["absent_nodes"]) if coordinator else []


def wait_lost(made: Suite) -> dict[str, Any]:
    (node,) = wait_for("its loss", lambda: absent(made), 60.0)
    assert (node["node"], node["state"], node["reason"]) == (NODE, "lost", "sends no heartbeat")
    return node


def test_a_lost_node_is_named_until_it_is_back_or_removed(tmp_path: Path) -> None:
    env = {"SEAMARK_LIGHTHOUSE_AGENT_GRACE": "1"}
    with suite(tmp_path / "s", agents=1, env=env) as made, other_host(made) as host:
        host.start()
        host.end(signal.SIGKILL)
        lost = wait_lost(made)
        made.command("restart", "coordinator")
        assert wait_lost(made) == lost
        made.kill("coordinator")
        assert wait_lost(made) == lost
        wait_for("the other node", lambda: len(made.problems().splitlines()) == 1)
        assert made.problems().startswith(f"node {NODE} is lost since ")
        assert "lost: sends no heartbeat" in made.command("status", code=1, COLUMNS="200")

        host.start()
        assert absent(made) == []
        made.command("status", code=0)

        host.end(signal.SIGKILL)
        assert wait_lost(made)["faults"] == 2
        assert "node host is not lost" in made.command("forget", "host", code=64)
        assert f"there is no node gpu-8 here; these are lost or have left: {NODE}" in " ".join(
            made.command("forget", "gpu-8", code=64).split()
        )
        assert made.command("forget", NODE) == f"{NODE} is removed\n"
        made.command("status", code=0)
        made.command("restart", "coordinator")
        made.wait_healthy()
        assert absent(made) == []


def test_an_agent_that_is_told_to_end_is_not_missed(tmp_path: Path) -> None:
    with suite(tmp_path / "s", agents=1) as made, other_host(made) as host:
        host.start()
        assert host.end(signal.SIGTERM) == 143
        # The lighthouse notices its silence within half a second.
        wait_for("the lighthouse to forget it", lambda: len(made.status()["lighthouse"]["nodes"]) == 1)
        made.command("status", code=0)
        (node,) = wait_for("the coordinator to notice", lambda: absent(made), 60.0)
        assert (node["state"], node["reason"]) == ("left", "its agent received SIGTERM")
        made.command("status", code=0)
