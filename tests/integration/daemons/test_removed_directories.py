"""A suite's directories are removed while a job runs: no rank ever has two processes, and the job ends the same."""

from __future__ import annotations

import contextlib
import random
from collections.abc import Iterator
from pathlib import Path

import pytest

from support.census import Census, lives, no_rank_twice
from support.proofs import SEED
from support.removal import remove_in_use
from support.standalone import EVERY, STEPS, Run, wait_for
from support.suite import Suite, suite

pytestmark = pytest.mark.suite

ROUNDS = 20
SLOWLY = ("--steps", str(STEPS), "--every", str(EVERY), "--pause", "0.1")
TWO_BY_TWO = ("--nnodes", "2", "--nproc-per-node", "2")


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Suite]:
    with suite(tmp_path_factory.mktemp("s"), private=True) as made:
        yield made


def finish(run: Run, census: Census, cluster: Suite) -> set[str]:
    """The digests of the parameters that the ranks end with."""
    assert run.finish() == 0, run.text() + run.logs() + cluster.logs()
    no_rank_twice(census, {report["pid"]: rank for rank in range(4) for report in run.reports(rank)})
    return run.digests()


@pytest.mark.long
@pytest.mark.timeout(180 + 60 * ROUNDS)
def test_run_directory_agent_and_rank_are_lost_in_any_order(cluster: Suite, tmp_path: Path, undisturbed: str) -> None:
    for seed in range(SEED, SEED + ROUNDS):
        chance = random.Random(seed)
        agent, rank = chance.choice(["agent-0", "agent-1"]), chance.randrange(4)
        # On a busy machine the training would otherwise be over before the last fault.
        end = tmp_path / f"end-{seed}"
        arguments = (*SLOWLY, "--end-after", str(end))
        with contextlib.closing(
            cluster.run(tmp_path / str(seed), *TWO_BY_TWO, name=f"removed-{seed}", arguments=arguments)
        ) as run:
            for number in range(4):
                run.wait_step(number, 5, 0)
            order = chance.sample(["run directory", agent, f"rank {rank}"], 3)
            with Census(run) as census:
                for fault in order:
                    if fault == agent:
                        cluster.kill(agent)
                    elif fault == "run directory":
                        remove_in_use(cluster.home / "run")
                    else:
                        run.kill(rank)
                    step = min(run.reports(0)[-1].get("step", 0) + chance.randrange(12), STEPS - EVERY)
                    wait_for("some steps", lambda step=step: run.reports(0)[-1].get("step", 0) >= step)
                end.touch()
                assert finish(run, census, cluster) == {undisturbed}
            print(f"seed {seed}: {', '.join(order)}; {len(run.incidents())} incidents, {census.looks} looks")


@pytest.mark.long
def test_ranks_without_any_record_are_ended_before_others_start(
    cluster: Suite, tmp_path: Path, undisturbed: str
) -> None:
    arguments = (*SLOWLY, "--end-after", str(tmp_path / "end"))
    with contextlib.closing(cluster.run(tmp_path, *TWO_BY_TWO, name="unknown", arguments=arguments)) as run:
        for rank in range(4):
            run.wait_step(rank, 5, 0)
        with Census(run) as census:
            with cluster.without("agent-0"):
                remove_in_use(cluster.home / "run" / "seamark" / "agent-0")
                for home in (cluster.state / "agents").glob("host-*"):
                    remove_in_use(home)
            (tmp_path / "end").touch()
            assert finish(run, census, cluster) == {undisturbed}


def test_down_stops_ranks_that_no_daemon_knows(tmp_path: Path) -> None:
    endless = ("--end-after", str(tmp_path / "never"))
    with (
        suite(tmp_path / "s") as lost,
        contextlib.closing(lost.run(tmp_path / "r", *TWO_BY_TWO, name="left", arguments=endless)) as run,
    ):
        for rank in range(4):
            run.wait_step(rank, 1, 0)
        pids = [run.pid(rank) for rank in range(4)]
        lost.kill_everything()
        assert "ranks of left do: seamark up continues these jobs" in " ".join(lost.command("status", code=2).split())
        remove_in_use(lost.home / "run")
        assert "stopped jobs without a daemon" in lost.command("down")
        assert not any(map(lives, pids))
        assert "nothing is running" in lost.command("down")
