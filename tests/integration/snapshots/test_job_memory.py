"""The memory of a job outlives its workers, its keeper and its agent, and ends with the job."""

from __future__ import annotations

import contextlib
import json
import os
import shutil
import signal
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import psutil
import pytest

from seamark._base.environment import MEMORY_FD
from support.host_memories import holders
from support.standalone import Run, standalone, wait_for
from support.suite import Suite, suite

pytestmark = pytest.mark.suite

# Each life adds one byte to the memory, and says how many it has found there.
SCRIPT = """
import json, os, pathlib, time

here = pathlib.Path(__file__).parent
fd = int(os.environ["SEAMARK_MEMORY_FD"])
rank = int(os.environ["RANK"])
found = len(os.pread(fd, 100, 100 * rank).rstrip(b"\\0"))
os.pwrite(fd, b"x", 100 * rank + found)
with (here / f"lives-{rank}").open("a") as file:
    print(json.dumps({"pid": os.getpid(), "found": found, "file": os.readlink(f"/proc/self/fd/{fd}")}), file=file)
while not (here / "end").exists():
    time.sleep(0.02)
"""
OPTIONS = ("--preload", "none", "--max-restarts", "9")


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Suite]:
    with suite(tmp_path_factory.mktemp("m"), agents=1, slots=2) as made:
        yield made


def script(home: Path) -> Path:
    home.mkdir(exist_ok=True)
    (home / "script.py").write_text(SCRIPT)
    return home / "script.py"


def life(run: Run, number: int, rank: int = 0) -> dict[str, Any]:
    """What a life of the rank says. It must have found what all earlier ones wrote."""
    path = run.home / f"lives-{rank}"
    wait_for(f"life {number} of rank {rank}", lambda: path.exists() and path.read_text().count("\n") > number)
    said: dict[str, Any] = json.loads(path.read_text().splitlines()[number])
    assert said["found"] == number
    return said


def kill(*pids: int) -> None:
    for pid in pids:
        os.kill(pid, signal.SIGKILL)


def end(run: Run, file: str) -> None:
    (run.home / "end").touch()
    assert run.finish() == 0, run.text()
    wait_for("the memory to be freed", lambda: not holders(file))


def test_it_outlives_workers_keepers_and_agents(cluster: Suite, tmp_path: Path) -> None:
    with contextlib.closing(cluster.run(tmp_path, *OPTIONS, name="long", script=script(tmp_path))) as run:

        def keeper() -> int:
            # A worker that was just forked still has the command line of its keeper, but is younger.
            return min(cluster.keepers("long"), key=psutil.Process.create_time).pid

        def holding_agent(file: str) -> psutil.Process:
            agent = cluster.programs()["agent-0"].pid
            wait_for("the agent to hold the memory", lambda: agent in holders(file))
            return psutil.Process(agent)

        def kill_keeper_and_worker(number: int) -> None:
            """Only the agent is left. It is stopped meanwhile, so that no new keeper can find the worker."""
            worker = life(run, number)
            agent = holding_agent(worker["file"])
            agent.suspend()
            try:
                kill(keeper(), worker["pid"])
                wait_for("their end", lambda: holders(worker["file"]) == {agent.pid})
            finally:
                agent.resume()

        kill_keeper_and_worker(0)

        worker = life(run, 1)
        with cluster.without("agent-0"):
            kill(worker["pid"])
        kill_keeper_and_worker(2)

        worker = life(run, 3)
        with cluster.without("agent-0"):
            kill(keeper())
        holding_agent(worker["file"])
        kill(worker["pid"])
        end(run, life(run, 4)["file"])


def test_a_later_job_of_the_same_name_begins_with_an_empty_one(cluster: Suite, tmp_path: Path) -> None:
    for home in (tmp_path / "first", tmp_path / "second"):
        # The variable is that of a worker of another job, which submits this one.
        env = cluster.env | {MEMORY_FD: "1"}
        with contextlib.closing(Run(home, *OPTIONS, env=env, name="twice", script=script(home))) as run:
            end(run, life(run, 0)["file"])


@pytest.mark.parametrize(
    ("policy", "restarted"), [(("--independent",), [1]), (("--restart-policy", "any-failed"), [0, 1])]
)
def test_ranks_share_it_through_restarts_and_it_is_freed_when_everything_is_killed(
    tmp_path: Path, policy: tuple[str, ...], restarted: list[int]
) -> None:
    with standalone(tmp_path, *OPTIONS, *policy, "--nproc-per-node", "2", script=script(tmp_path)) as run:
        first = [life(run, 0, rank) for rank in (0, 1)]
        kill(first[1]["pid"])
        (file,) = {said["file"] for said in (*first, *(life(run, 1, rank) for rank in restarted))}
        keeper = run.keeper()
        keeper.suspend()
        kill(run.process.pid, *(process.pid for process in keeper.children()), keeper.pid)
        run.process.wait()
        wait_for("the memory to be freed", lambda: not holders(file))
        # A killed run can't remove its sockets.
        shutil.rmtree(tmp_path / "run")
