"""A job leaves a host on which its ranks crash, and no host is blamed for a script that crashes anywhere."""

from __future__ import annotations

import shutil
import signal
from pathlib import Path
from typing import Any

import pytest

from harness.hosts import Hosts
from support.checkout import PROGRAMS
from support.proofs import size
from support.training_hosts import hosts_of

pytestmark = [pytest.mark.chaos, pytest.mark.proof, pytest.mark.timeout(600)]

TORCH = ("--preload", "torch")
PATIENCE = 400.0


def job_of(hosts: Hosts, name: str) -> dict[str, Any]:
    jobs = (hosts.status()["coordinator"] or {"jobs": []})["jobs"]
    return next((job for job in jobs if job["job"] == name), {"state": ""})


def run(hosts: Hosts, name: str, kind: str, crashes: str, *options: str) -> dict[str, Any]:
    """The job when it has ended."""
    directory = hosts.home / name
    directory.mkdir()
    script = shutil.copy(PROGRAMS / "train_on_bad_host.py", directory)
    preload = ("--preload", "none") if kind == "plain" else TORCH
    hosts.run(name, "--nnodes", "2", *preload, *options, str(script), kind, crashes)
    hosts.wait(f"the end of job {name}", lambda: job_of(hosts, name)["state"] in ("SUCCEEDED", "FAILED"), PATIENCE)
    return job_of(hosts, name)


def lines(hosts: Hosts, name: str, file: str) -> list[str]:
    return (hosts.home / name / file).read_text().splitlines()


def quarantined(hosts: Hosts) -> dict[str, str]:
    nodes = (hosts.status()["coordinator"] or {"nodes": []})["nodes"]
    return {node["node"]: node["quarantine"] for node in nodes if node["state"] == "quarantined"}


@pytest.mark.parametrize(
    ("kind", "rank"), size([("live", 1)], [(kind, rank) for kind in ("live", "tracked", "plain") for rank in (0, 1)])
)
def test_a_host_whose_ranks_crash_is_left_after_three_faults(
    tmp_path_factory: pytest.TempPathFactory, monkeypatch: pytest.MonkeyPatch, kind: str, rank: int
) -> None:
    """Rank 0 is on the host that also has the TCPStore."""
    home: Path = tmp_path_factory.mktemp("b")
    with hosts_of(home, 3) as hosts:
        job = run(hosts, "first", kind, f"first-host-of-{rank}", "--max-restarts", "3")
        assert job["result"] == "all 2 ranks completed", hosts.logs()
        (bad,) = lines(hosts, "first", "bad-host")
        assert lines(hosts, "first", "crashes") == [bad] * 3
        assert [line.split()[1] for line in lines(hosts, "first", "results")] == ["right"] * 2
        evidence = f"in job first, rank {rank} killed by SIGSEGV (3 times), and then ran well on another node"
        assert hosts.status()["problems"] == [f"node {bad} is in quarantine: {evidence}"]
        assert f"in quarantine: {evidence}" in hosts.command("status")

        hosts.agents[bad].send_signal(signal.SIGTERM)
        hosts.agents[bad].wait(30.0)
        hosts.start_agent(bad)
        hosts.restart_coordinator()
        hosts.wait("all nodes", lambda: len((hosts.status()["coordinator"] or {}).get("nodes", [])) == 3)
        hosts.wait("the quarantine", lambda: quarantined(hosts) == {bad: evidence})

        assert run(hosts, "next", "plain", "never")["state"] == "SUCCEEDED"
        assert {line.split()[0] for line in lines(hosts, "next", "results")} == hosts.nodes.keys() - {bad}
        hosts.command("undrain", bad)
        hosts.wait("a healthy suite", hosts.healthy)


@pytest.mark.long
@pytest.mark.parametrize("kind", ["plain", "live", "tracked"])
def test_a_script_that_crashes_on_rank_1_anywhere_leaves_no_node_in_quarantine(
    tmp_path_factory: pytest.TempPathFactory, kind: str
) -> None:
    home: Path = tmp_path_factory.mktemp("b")
    with hosts_of(home, 3) as hosts:
        job = run(hosts, "faulty", kind, "rank-1", "--max-restarts", "3")
        first, *_, last = crashes = lines(hosts, "faulty", "crashes")
        assert (job["state"], crashes.count(first)) == ("FAILED", 3), hosts.logs()
        assert (
            f"the cause is the script or its data, not a host: the failure came again on node {last}" in job["result"]
        )
        assert job["result"].endswith(f"so {first} is cleared")
        assert (quarantined(hosts), hosts.status()["problems"]) == ({}, [])
