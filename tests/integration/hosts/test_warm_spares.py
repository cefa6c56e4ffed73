"""A free node has the keeper and the imports of a job ready, takes its rank at a drain, and keeps nothing after it."""

from __future__ import annotations

import json
import os
from collections.abc import Iterator
from contextlib import closing, suppress
from pathlib import Path
from typing import Any

import psutil
import pytest

from support.standalone import Run, wait_for
from support.suite import Suite, suite

pytestmark = [pytest.mark.suite, pytest.mark.waits]

SCRIPT = """
import json, os, pathlib, sys, time
ahead = sorted({"common", "by_rank"} & sys.modules.keys())
import common, by_rank
HERE = pathlib.Path(__file__).parent
line = {"node": os.environ["SEAMARK_NODE"], "keeper": os.getppid(), "ahead": ahead, "rank": by_rank.RANK}
with open(HERE / "said", "a") as file:
    print(json.dumps(line | {"pid": os.getpid()}), file=file)
while not (HERE / "finish").exists():
    time.sleep(0.05)
"""
PACKAGES = {
    "common": "import os; os.environ.get('PYTHONPATH')",
    "by_rank": "import os; RANK = os.environ.get('RANK')",
    "slow": "import os, time\nwhile os.path.exists(os.environ['NODE_HOLD']): time.sleep(0.05)",
}


class Job:
    """One rank, whose keeper can't finish its imports while the file ``hold`` exists."""

    def __init__(self, daemons: Suite, home: Path, *more: str) -> None:
        self.daemons, self.home, self.hold = daemons, home, home / "hold"
        (site := home / "site-packages").mkdir()
        for name, source in PACKAGES.items():
            (site / f"{name}.py").write_text(source)
        (home / "script.py").write_text(SCRIPT)
        options = ("--preload", "slow", "--max-restarts", "0", "--env", f"PYTHONPATH={site}", *more)
        self.run: Run = daemons.run(
            home / "job", *options, "--env", f"NODE_HOLD={self.hold}", name=home.name, script=home / "script.py"
        )

    def close(self) -> None:
        self.run.close()

    def start(self, number: int) -> dict[str, Any]:
        def lines() -> list[str]:
            self.run.check_alive()
            text = (self.home / "said").read_text() if (self.home / "said").exists() else ""
            return text.split("\n")[number:-1]

        return dict(json.loads(wait_for(f"start {number}", lines)[0]))

    def keepers(self) -> set[int]:
        # A process that was just forked still has the command line of its keeper.
        parents = {}
        for process in self.daemons.keepers(self.home.name):
            with suppress(psutil.NoSuchProcess):
                parents[process.pid] = process.ppid()
        return {pid for pid, parent in parents.items() if parent not in parents}

    def finish(self) -> None:
        (self.home / "finish").touch()
        assert self.run.finish() == 0, self.run.text()
        wait_for("the end of all keepers", lambda: not self.keepers())
        assert not self.daemons.problems()


@pytest.fixture(scope="module")
def two(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Suite]:
    with suite(tmp_path_factory.mktemp("w"), agents=2, slots=1, keys=True) as made:
        yield made


@pytest.fixture
def job(two: Suite, tmp_path: Path) -> Iterator[Job]:
    with closing(Job(two, tmp_path)) as made:
        yield made


def other_node(two: Suite, node: str) -> str:
    (other,) = {one["node"] for one in two.status()["coordinator"]["nodes"]} - {node}
    return str(other)


def wait_state(two: Suite, node: str, state: str) -> None:
    def has_it() -> bool:
        return (node, state) in [(one["node"], one["state"]) for one in two.status()["coordinator"]["nodes"]]

    wait_for(f"{node} to be {state}", has_it)


def test_a_rank_works_until_its_next_node_is_ready_also_if_daemons_restart(two: Suite, job: Job) -> None:
    first = job.start(0)
    here, there = first["node"], other_node(two, first["node"])
    job.hold.touch()
    assert f"rank 0 moves to {there} once" in two.command("drain", here)
    wait_for("the wait", lambda: f"the job trains until {there} has imported" in job.run.text())
    (earlier,) = wait_for("a warm keeper", lambda: job.keepers() - {first["keeper"]})
    os.kill(first["pid"], 0)
    two.command("undrain", here)
    wait_state(two, here, "up")
    job.hold.unlink()
    two.kill("coordinator", "agent-1" if there.endswith("-1") else "agent-0")
    wait_for("the end of the earlier agent's keeper", lambda: earlier not in job.keepers())
    two.wait_healthy()
    wait_state(two, there, "up")
    os.kill(first["pid"], 0)
    with two.drained(here):
        second = job.start(1)
        assert (second["node"], second["ahead"], second["rank"]) == (there, ["common"], "0")
        assert "rank 0 has nowhere to go" in two.command("drain", there)
        wait_for("the job to wait", lambda: "waits for 1 node" in job.run.text())
        two.command("undrain", there)
        assert job.start(2)["node"] == there
    job.finish()


def test_a_node_gets_the_imports_of_an_auto_resumed_job(two: Suite, tmp_path: Path) -> None:
    with closing(Job(two, tmp_path, "--auto-resume")) as job:
        with two.drained(job.start(0)["node"]):
            assert job.start(1)["ahead"] == ["common"]
        job.finish()
        assert "PYTHONPATH" not in job.run.text()


@pytest.mark.long
def test_a_free_node_gets_warm_by_itself_and_the_job_does_not_miss_a_killed_keeper(two: Suite, job: Job) -> None:
    first = job.start(0)
    (warm,) = wait_for("a warm keeper", lambda: job.keepers() - {first["keeper"]})
    os.kill(warm, 9)
    log = two.state / "log" / "coordinator.log"
    wait_for("the report", lambda: "can't be kept warm" in log.read_text())
    assert job.keepers() == {first["keeper"]}
    os.kill(first["pid"], 0)
    job.finish()
