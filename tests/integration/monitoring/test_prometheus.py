"""A real Prometheus with the files in ``conf/`` watches a suite, and reports a lost host."""

from __future__ import annotations

import json
import shutil
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from programs.mock_nodes import node_name
from seamark._protocol.messages import JobStatus, SubmitJob
from seamarkd.remote.client import DaemonClient
from support.checkout import ROOT
from support.job_specs import job_spec
from support.many_nodes import mock_nodes
from support.prometheus_server import Prometheus, program, prometheus
from support.standalone import wait_for
from support.suite import Suite, free_ports, suite

pytestmark = pytest.mark.suite

CONF = ROOT / "conf"
ROLES = ("lighthouse", "coordinator", "agent")
FIGURES = (
    "seamark_heartbeat_age_seconds",
    "seamark_timer_lateness_seconds",
    "seamark_loop_delay_seconds",
    "scrape_duration_seconds",
    "scrape_samples_scraped",
)
"""What the test of a large suite prints: the worst of each."""


def configuration(home: Path, ports: list[int], pause: str) -> Path:
    """The example in ``conf/`` with the addresses of this suite, and shorter pauses."""
    shutil.copy(CONF / "prometheus/seamark-alerts.yml", home)
    text = (CONF / "prometheus/prometheus.yml").read_text().replace("15s", pause).replace(', "gpu-02:29715"', "")
    for usual, port in zip((29713, 29714, 29715), ports, strict=True):
        assert f'"gpu-01:{usual}"' in text
        text = text.replace(f"gpu-01:{usual}", f"127.0.0.1:{port}")
    path = home / "prometheus.yml"
    path.write_text(text)
    return path


@contextmanager
def watched_suite(home: Path, pause: str = "200ms", **env: str) -> Iterator[tuple[Suite, Prometheus]]:
    """A suite with metrics, and a Prometheus that pauses for so long between two readings."""
    program("prometheus")
    ports = free_ports(6)[3:]  # the suite takes the first ones
    env |= {f"SEAMARK_{role.upper()}_METRICS": str(port) for role, port in zip(ROLES, ports, strict=True)}
    with (
        suite(home / "s", agents=1, env=env) as made,
        prometheus(home / "p", configuration(home, ports, pause)) as server,
    ):
        yield made, server


def value(server: Prometheus, query: str) -> float:
    """The value of a query with one result; -1 without a result."""
    found = server.ask("query", query=query)
    return float(found["result"][0]["value"][1]) if found and found["result"] else -1.0


def test_a_lost_host_fires_an_alert(tmp_path: Path) -> None:
    patience = {"SEAMARK_LIGHTHOUSE_BEAT_INTERVAL": "0.5", "SEAMARK_LIGHTHOUSE_AGENT_GRACE": "3"}
    with watched_suite(tmp_path, **patience) as (made, server):
        with mock_nodes(made, 1, each=1), DaemonClient(made.env["SEAMARK_COORDINATOR_ADDRESS"]) as operator:
            # Only the other host has so many slots.
            spec = job_spec("train", nproc_per_node=8, max_restarts=0)
            operator.ask(lambda n: SubmitJob(n, spec, "once"), JobStatus, 30.0)
            wait_for("the ranks in Prometheus", lambda: value(server, "seamark_job_running_ranks") == 8, 30.0)
            wait_for("all daemons", lambda: value(server, "sum(up)") == 3, 30.0)
            assert value(server, 'seamark_nodes{state="up"}') == 2
            assert server.alerts() == {}
            rules = server.ask("rules")["groups"][0]["rules"]
            assert {rule["health"] for rule in rules} == {"ok"}
        # The host has ended.
        alert = wait_for("the alert", lambda: server.alerts().get("SeamarkHostLost"), 60.0)
        assert alert["node"] == node_name(0)
        panels = json.loads((CONF / "grafana/seamark.json").read_text())["panels"]
        for query in (target["expr"] for panel in panels for target in panel["targets"]):
            assert server.ask("query", query=query)["resultType"] == "vector"


@pytest.mark.long
@pytest.mark.alone
def test_metrics_cost_a_large_suite_no_heartbeat(tmp_path: Path) -> None:
    """Many nodes with 8 ranks each and many jobs, whose metrics are read every second.

    All nodes are one process, which may be late itself. So they beat every 2 s, and the lighthouse has to be on time.
    """
    nodes = 1_000
    jobs = 100
    seconds = 20
    with (
        watched_suite(tmp_path, pause="1s", SEAMARK_LIGHTHOUSE_BEAT_INTERVAL="2") as (made, server),
        mock_nodes(made, nodes),
        DaemonClient(made.env["SEAMARK_COORDINATOR_ADDRESS"]) as operator,
    ):
        for number in range(jobs):
            each = nodes // jobs
            spec = job_spec(f"job-{number}", min_nodes=each, max_nodes=each, nproc_per_node=8, max_restarts=0)
            operator.ask(lambda n, spec=spec: SubmitJob(n, spec, spec.name), JobStatus, 30.0)  # type: ignore[misc]
        wait_for("the jobs to run", lambda: value(server, "sum(seamark_running_ranks)") == 8 * nodes, 60.0)
        time.sleep(seconds)

        def worst(query: str) -> float:
            return value(server, f"max(max_over_time({query}[{seconds}s]))")

        print({name: worst(name) for name in FIGURES})
        assert worst("seamark_timer_lateness_seconds") < 0.1, "from this on, heartbeats are excused"
        assert worst("seamark_network_suspect") == 0
        assert worst('seamark_nodes{state="lost"}') == 0
        assert value(server, f"min(min_over_time(sum(seamark_heartbeat_nodes)[{seconds}s:1s]))") == nodes + 1
        assert value(server, f"sum(increase(seamark_faults_total[{seconds}s]))") == 0
        assert value(server, f"min(min_over_time(up[{seconds}s]))") == 1
