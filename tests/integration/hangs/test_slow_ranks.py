"""``seamark status`` names the rank that the others wait for, and a job leaves a slow host only if it was asked to."""

from __future__ import annotations

import contextlib
import subprocess
import sys
from collections import Counter
from pathlib import Path

import pytest

from support.standalone import wait_for
from support.suite import suite
from support.uneven_jobs import ENDLESS, uneven_job

pytestmark = [pytest.mark.suite, pytest.mark.waits, pytest.mark.timeout(400)]


@pytest.mark.long
@pytest.mark.parametrize("kind", ["wrapped", "tracked", "fsdp"])
def test_a_rank_that_is_half_as_slow_again_is_named_within_20_steps(tmp_path: Path, kind: str) -> None:
    with suite(tmp_path / "s", agents=3) as made, uneven_job(made, tmp_path / "j", kind, "--nnodes", "3") as job:
        job.wait_steps(25)
        before = len(job.nodes(1))
        node = job.slow_down(1, 1.5, steps=20)
        found = wait_for("the rank", lambda: (found := job.slowness()).get("usually_computes") and found, 30.0)
        print(f"{kind}: named after {len(job.nodes(1)) - before} steps: {found}")
        assert (found["rank"], found["node"], found["host_is_suspect"]) == (1, node, False)


@pytest.mark.long
def test_a_rank_that_becomes_slow_after_the_first_burst_of_measurements_is_named(tmp_path: Path) -> None:
    with suite(tmp_path / "s", agents=2) as made, uneven_job(made, tmp_path / "j", "tracked", "--nnodes", "2") as job:
        job.wait_steps(80)
        # Five windows and ten measurements take 25 of these steps. The job stands still before a calm step is timed.
        node = job.slow_down(1, 3.0, steps=40)
        found = wait_for("the rank", lambda: (found := job.slowness()).get("usually_computes") and found, 120.0)
        assert (found["rank"], found["node"]) == (1, node)


@pytest.mark.parametrize("kind", ["wrapped", pytest.param("tracked", marks=pytest.mark.long)])
def test_a_job_leaves_a_host_that_has_become_slow(tmp_path: Path, kind: str) -> None:
    options = ("--nnodes", "2", "--leave-slow-hosts", "8")
    with suite(tmp_path / "s", agents=3) as made, uneven_job(made, tmp_path / "j", kind, *options) as job:
        job.wait_steps(25)
        node = job.slow_down(1, 4.0, ENDLESS)
        wait_for("the rank", lambda: job.slowness().get("usually_computes") and job.slowness().get("rank") == 1)
        said = " ".join(made.command("status", code=None).split())
        assert f"the others wait for rank 1 on {node}" in said
        wait_for("another node", lambda: job.nodes(1)[-1] != node, 150.0)
        assert "times as long as before" in made.problems()


@pytest.mark.long
@pytest.mark.timeout(2_400)
@pytest.mark.parametrize("minutes", [30])
def test_no_host_is_blamed_for_uneven_work_on_a_busy_machine(tmp_path: Path, minutes: int) -> None:
    """Beside the jobs, a process uses a processor in every other minute."""
    busy = "import time\nwhile True:\n    time.sleep(0.1 * (time.time() // 60 % 2))"
    options = ("--nnodes", "3", "--leave-slow-hosts", "60")
    with contextlib.ExitStack() as stack:
        made = stack.enter_context(suite(tmp_path / "s", agents=4))
        kinds = ("pipeline", "tracked")
        jobs = [stack.enter_context(uneven_job(made, tmp_path / kind, f"{kind} uneven", *options)) for kind in kinds]
        load = stack.enter_context(subprocess.Popen([sys.executable, "-c", busy]))
        stack.callback(load.kill)
        seen: Counter[tuple[str, str]] = Counter()
        for _ in range(minutes * 12):
            with contextlib.suppress(subprocess.TimeoutExpired):
                jobs[0].run.process.wait(5.0)
            for job in jobs:
                found = job.slowness()
                assert not found.get("host_is_suspect"), found
                said = "slowed" if found.get("usually_computes") else "awaited"
                rank = found.get("rank", -1)
                seen[job.name, f"rank {rank} {said}" if rank >= 0 else "all slower" if found else "nothing"] += 1
        print(sorted(seen.items()), [len(job.nodes(0)) for job in jobs], "steps")
        assert {node["state"] for node in made.status()["coordinator"]["nodes"]} == {"up"}
        assert all(len(set(job.nodes(rank))) == 1 for job in jobs for rank in range(3))
        assert seen["pipeline", "rank 1 awaited"], "the largest stage is named"
