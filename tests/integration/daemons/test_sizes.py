"""What people have many of: checkpoints, jobs, nodes, incidents.

The short forms have a tenth of the promised sizes. The tests print how long each part took.
"""

from __future__ import annotations

import contextlib
import hashlib
import re
import resource
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from programs.mock_nodes import node_name
from seamark._checkpoint_files.marks import Marker
from seamark._protocol.messages import Cause, Failure, Incident, JobStatus, StoreAddress, SubmitJob
from seamarkd.coordinator.handlers.user_requests import ENDED_KEPT
from seamarkd.coordinator.model.effects import Persist
from seamarkd.coordinator.model.jobs.record import JobRecord
from seamarkd.coordinator.storage.sqlite import Database
from seamarkd.remote.client import DaemonClient
from support.job_specs import job_spec
from support.many_nodes import mock_nodes
from support.proofs import size
from support.standalone import wait_for
from support.suite import Suite

pytestmark = pytest.mark.integration

TIMES = size(1, 10)
MEMORY = 1 << 30
"""Bytes that no process of the suite may ever have had."""


@contextmanager
def timed(what: str) -> Iterator[None]:
    began = time.perf_counter()
    yield
    print(f"{what}: {time.perf_counter() - began:.2f} s")


@pytest.mark.proof
def test_many_checkpoints_need_few_open_files(tmp_path: Path) -> None:
    count = 1_000 * TIMES + 100
    content = b"x"
    digest = hashlib.sha256(content).hexdigest()
    for step in range(count):
        path = tmp_path / f"step_{step:08d}.pt"
        path.write_bytes(content)
        path.with_suffix(".done").write_bytes(Marker(1, digest, path.stat().st_mtime_ns).encode())
    program = (
        "import sys; from seamark import checkpoints as c; "
        "assert c.prepare(sys.argv[1]) == []; step = c.latest(sys.argv[1]).step; "
        "c.save(sys.argv[1], step + 1, {}, keep=2); print(step, len(c.list_valid(sys.argv[1])))"
    )
    with timed(f"{count} checkpoints, all but two removed"):
        done = subprocess.run(
            [sys.executable, "-c", program, str(tmp_path)],
            preexec_fn=lambda: resource.setrlimit(resource.RLIMIT_NOFILE, (1_024, 1_024)),
            capture_output=True,
            text=True,
        )
    assert done.stdout.split() == [str(count - 1), "2"], done.stderr
    assert len(list(tmp_path.glob("step_*"))) == 4


@pytest.mark.proof
def test_jobs_that_ended_with_long_errors_cost_little(tmp_path: Path) -> None:
    """A coordinator starts with their records, and reports them."""
    count = min(100 * TIMES, ENDED_KEPT)
    made = Suite(tmp_path / "s", agents=1)
    made.state.mkdir(parents=True)
    error = "RuntimeError: " + "long " * 3_000
    with contextlib.closing(Database(made.state / "coordinator.db")) as database:
        for number in range(count):
            database.commit([Persist(ended(f"job-{number}", error), (incident(error),))])
    try:
        with timed(f"seamark up with {count} jobs that have ended"):
            made.up()
        made.wait_healthy()
        with timed("seamark status"):
            said = made.command("status")
        assert "RuntimeError: long" in said
        jobs = made.status()["coordinator"]["jobs"]
        assert len(jobs) == count
        assert all(job["result"].startswith("RuntimeError: long") for job in jobs)
        pid = made.programs()["coordinator"].pid
        assert peak_memory(pid) < MEMORY
    finally:
        made.end()


def ended(name: str, error: str) -> JobRecord:
    env = {f"V{number}": "x" * 1_000 for number in range(100)}
    spec = job_spec(name, env=env, max_restarts=0)
    return JobRecord(spec, "FAILED", 0, 0, 0, 0, error, [], StoreAddress(), "", 0, [error], ended_at=1.0, notice=error)


def incident(error: str) -> Incident:
    failure = Failure("lost", "j/0", "i", 0, "n", 0, Cause("exception", text=error), 0.0, 0.0, 0.0, "agent")
    return Incident(1, "ranks", 0, [failure], [], -1, -1.0, [], {}, {}, [error], closed=True)


def peak_memory(pid: int) -> int:
    status = Path(f"/proc/{pid}/status").read_text()
    return int(next(line for line in status.splitlines() if line.startswith("VmHWM")).split()[1]) << 10


@pytest.mark.long
@pytest.mark.alone  # 2,000 mock nodes need both cores of a small host.
def test_many_nodes_and_jobs_are_served(tmp_path: Path) -> None:
    count = 2_000
    jobs = 100
    made = Suite(tmp_path / "s")
    made.env["SEAMARK_LIGHTHOUSE_BEAT_INTERVAL"] = "2"
    try:
        made.command("up", "--roles", "lighthouse,coordinator")
        with mock_nodes(made, count), DaemonClient(made.env["SEAMARK_COORDINATOR_ADDRESS"]) as operator:
            for number in range(jobs):
                # The last waits for more nodes than there are.
                nodes = count + 1 if number == jobs - 1 else count // jobs
                spec = job_spec(f"job-{number}", min_nodes=nodes, max_nodes=nodes, nproc_per_node=8, max_restarts=0)
                with timed(f"job {number}"):
                    operator.ask(lambda n, spec=spec: SubmitJob(n, spec, spec.name), JobStatus, 30.0)  # type: ignore[misc]
            with timed("seamark drain"):
                made.command("drain", node_name(3), "--reason", "new driver")

            def settled() -> bool:
                known = made.status()["coordinator"]
                states = [job["state"] for job in known["jobs"]]
                drained = [node["node"] for node in known["nodes"] if node["draining"] == "new driver"]
                return states == ["RUNNING"] * (jobs - 1) + ["PENDING"] and drained == [node_name(3)]

            wait_for("the jobs to run", settled, 60.0)
            with timed("seamark status"):
                said = made.command("status", code=1, COLUMNS="400")
            assert re.search(rf"waits for {count + 1} nodes with 8 free slots each; free now: \d on gpu-", said)
            assert "more, 0 of them in red: --verbose shows all" in said
            with timed("seamark events"):
                made.command("events")
            for daemon in ("lighthouse", "coordinator"):
                assert peak_memory(made.programs()[daemon].pid) < MEMORY
    finally:
        made.end()
