"""The commands of an upgrade find the running suite, and show which release each of its daemons runs."""

from __future__ import annotations

import asyncio
import json
import os
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest
import zmq

from seamark._protocol.messages import LighthouseStatus, StatusRequest
from seamark._protocol.releases import VERSION
from seamarkd.config.loading import load
from seamarkd.software import SOFTWARE
from seamarkd.web.daemon_link import DaemonLink
from support.mixed_suites import install, mixed
from support.suite import Suite

pytestmark = pytest.mark.suite

HEAD = "10.77.0.1"


@pytest.fixture
def own_network() -> Iterator[tuple[str, ...]]:
    """The prefix of commands that run in a network namespace with the address ``HEAD``."""
    if os.geteuid() != 0:
        pytest.skip("needs root, for a network namespace")
    script = f"ip link set lo up && ip address add {HEAD}/32 dev lo && echo ready && exec sleep infinity"
    with subprocess.Popen(["unshare", "--net", "sh", "-c", script], stdout=subprocess.PIPE, text=True) as network:
        try:
            assert network.stdout is not None
            assert network.stdout.readline() == "ready\n"
            yield ("nsenter", "--target", str(network.pid), "--net")
        finally:
            network.kill()


def test_restart_and_status_find_a_cluster_whose_settings_are_not_saved(
    tmp_path: Path, own_network: tuple[str, ...]
) -> None:
    """``cluster-up.sh`` of release 0.1.0 gave the addresses and keys only to ``seamark up``, as variables."""
    suite = Suite(tmp_path, agents=1, prefix=own_network, keys=True, private=True)
    only_for_up = {
        "SEAMARK_LIGHTHOUSE_ADDRESS": f"tcp://{HEAD}:29710",
        "SEAMARK_LIGHTHOUSE_EVENTS": f"tcp://{HEAD}:29711",
        "SEAMARK_COORDINATOR_ADDRESS": f"tcp://{HEAD}:29712",
        "SEAMARK_SECURITY_KEYS": suite.env.pop("SEAMARK_SECURITY_KEYS"),
    }
    try:
        suite.command("up", "--roles", "lighthouse,coordinator", code=0, **only_for_up)
        before = suite.programs()
        for role in ("coordinator", "lighthouse"):
            suite.command("restart", role)
        after = suite.programs()
        done = suite.call("status", "--json")
        assert done.returncode == 0, done.stdout
        for role in ("coordinator", "lighthouse"):
            assert json.loads(done.stdout)[role]["pid"] == after[role].pid != before[role].pid
        assert "the settings of the running cluster are not saved on this host" in done.stderr
    finally:
        suite.end()


def test_a_daemon_of_the_first_release_is_shown_as_such_although_it_reads_a_newer_version_from_the_disk(
    tmp_path: Path,
) -> None:
    release = install(tmp_path / "release")
    (metadata,) = release.glob("*.dist-info/METADATA")
    metadata.write_text(metadata.read_text().replace("Version: 0.1.0", f"Version: {VERSION}"))
    with mixed(tmp_path / "suite", release, {"lighthouse"}) as suite:
        rows = {line.split()[0]: line for line in suite.command("status").splitlines() if line}
        assert "0.1.0 or older" in rows["lighthouse"]
        assert VERSION in rows["coordinator"]
        status = suite.status()
        assert (status["lighthouse"]["software"], status["coordinator"]["software"]) == ("seamark 0.1.0", SOFTWARE)

        async def as_the_web_page_asks() -> tuple[str, str]:
            with zmq.Context() as context:
                link = DaemonLink(context, load(None, suite.env, {}).lighthouse.address, None)
                try:
                    reported = await link.ask(StatusRequest, LighthouseStatus, 30.0)
                    shown = await link.status(LighthouseStatus, 30.0)
                finally:
                    link.close()
            assert isinstance(shown, LighthouseStatus)
            return reported.software, shown.software

        assert asyncio.run(as_the_web_page_asks()) == (f"seamark {VERSION}", "seamark 0.1.0")
