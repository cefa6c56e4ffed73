"""Inference over files in shards: whatever is killed, the output is the undisturbed run's, and it is known why."""

from __future__ import annotations

import json
import os
import random
import shutil
import signal
import sysconfig
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import psutil
import pytest

from seamark._protocol.messages import CoordinatorStatus, MemberStatus
from seamark._shards.result_files import records
from seamarkd.remote.client import ask_one
from support.checkout import ROOT
from support.proofs import seeds
from support.standalone import TORCH, Run, wait_for
from support.suite import Suite, suite

pytestmark = pytest.mark.suite

EXAMPLE = ROOT / "examples" / "infer_shards.py"
FILES, SHARD, BATCH = 64, 4, 2
POISON = "p_poison.py"
HELD = """
import pathlib, sys, time

import infer_shards

usual, last = infer_shards.infer, max(pathlib.Path(sys.argv[sys.argv.index("--inputs") + 1]).iterdir())

def infer(file, model):
    while file == last and not pathlib.Path(__file__).with_name("go").exists():
        time.sleep(0.01)
    return usual(file, model)

infer_shards.infer = infer
infer_shards.main()
"""
"""The example, whose last file waits until the test is done with its faults."""


@pytest.fixture(scope="module")
def two(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Suite]:
    with suite(tmp_path_factory.mktemp("s"), agents=2, slots=2) as made:
        yield made


@pytest.fixture(scope="module")
def inputs(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Sources of the standard library, and one that is none."""
    directory = tmp_path_factory.mktemp("inputs")
    library = sorted(Path(sysconfig.get_path("stdlib")).glob("*.py"), key=lambda path: path.stat().st_size)
    for path in [path for path in library if path.stat().st_size > 500][: FILES - 1]:
        shutil.copy(path, directory)
    (directory / POISON).write_bytes(b"x = '\xff\xfe is no text'\n")
    return directory


class Inference(Run):
    """One run of the example. With ``held`` it can't end before ``release``."""

    def __init__(self, made: Suite, home: Path, name: str, inputs: Path, *arguments: str, held: bool = False) -> None:
        self.suite = made
        self.results = home / "results"
        sizes = ("--shard-size", str(SHARD), "--batch-size", str(BATCH))
        script = home / "held.py" if held else EXAMPLE
        if held:
            script.write_text(HELD)
            shutil.copy(EXAMPLE, home)
        super().__init__(
            home,
            *("--independent", *TORCH, "--nnodes", "2", "--nproc-per-node", "2"),
            env=made.env,
            name=name,
            script=script,
            arguments=("--inputs", str(inputs), "--out", str(self.results), *sizes, *arguments),
        )

    def release(self) -> None:
        """Lets it end."""
        (self.home / "go").touch()

    def shards(self) -> list[dict[str, Any]]:
        """The books, as ``seamark manifest`` prints them."""
        datasets = json.loads(self.suite.command("manifest", self.name))["datasets"]
        return list(datasets[0]["shards"]) if datasets else []

    def status(self) -> CoordinatorStatus | None:
        """The coordinator's; None while there is none."""
        answer = ask_one(self.env["SEAMARK_COORDINATOR_ADDRESS"], CoordinatorStatus)
        return None if isinstance(answer, str) else answer

    def done(self, count: int) -> None:
        """Waits until so many shards are done."""

        def reached() -> bool:
            self.check_alive()
            status = self.status()
            jobs = [job for job in status.jobs if job.job == self.name] if status else []
            return any(dataset.done >= count for job in jobs for dataset in job.datasets)

        wait_for(f"{count} shards to be done", reached, 60.0)

    def ranks(self) -> dict[int, MemberStatus]:
        """The living ranks."""
        status = self.status()
        return {one.rank: one for one in status.members.get(self.name, []) if one.alive} if status else {}

    def nodes(self) -> set[str]:
        """The nodes with a living rank."""
        return {one.node for one in self.ranks().values()}

    def kill(self, rank: int, signum: int = signal.SIGKILL) -> None:
        """A signal, to a rank that is there."""
        pid = wait_for(f"rank {rank}", lambda: self.ranks().get(rank)).pid
        os.kill(pid, signum)

    def merged(self) -> dict[str, Any]:
        """What it found out about each file."""
        return dict(json.loads((self.results / "all.json").read_text()))


@pytest.fixture(scope="module")
def undisturbed(two: Suite, inputs: Path, tmp_path_factory: pytest.TempPathFactory) -> dict[str, Any]:
    run = Inference(two, tmp_path_factory.mktemp("quiet"), "quiet", inputs)
    try:
        assert run.finish() == 0, run.text()
        return run.merged()
    finally:
        run.close()


def test_the_undisturbed_run_leaves_out_the_poisoned_file_alone(undisturbed: dict[str, Any], inputs: Path) -> None:
    names = sorted(path.name for path in inputs.iterdir())
    assert sorted(undisturbed) == [name for name in names if name != POISON], "each file, by its own name"


def test_kills_poison_oom_a_drained_node_and_a_coordinator_change_nothing_in_the_output(
    two: Suite, inputs: Path, undisturbed: dict[str, Any], tmp_path: Path
) -> None:
    run = Inference(two, tmp_path, "hurt", inputs, "--pause", "0.2", "--drill-oom", "2", held=True)
    try:
        run.done(1)
        run.kill(1)
        run.done(3)
        run.kill(0)
        run.done(4)
        two.kill("coordinator")
        run.done(6)
        node = wait_for("rank 3", lambda: run.ranks().get(3)).node
        with two.drained(node):
            # The command does not wait for the ranks, and the eighth shard may be done before they have left.
            wait_for("ranks on the other node alone", lambda: run.nodes() == {"host", "host-1"} - {node})
            run.done(8)
            assert node not in run.nodes()
        run.release()
        assert run.finish() == 0, run.text() + two.logs()
        assert run.merged() == undisturbed
        shards = run.shards()
        assert [one["state"] for one in shards] == ["DONE"] * (FILES // SHARD)
        assert len({one["lease_id"] for one in shards}) == len(shards)
        (poisoned,) = [one for one in shards if one["skip"]]
        assert f"left out: shard {poisoned['shard']} batch {poisoned['skip'][0]}" in run.text()
        story = " ".join(two.command("why", "hurt").split())
        for told in ("oom 1 of 3", "poison_input: attempt 2 of 2", "transient 1 of 3", "was killed by SIGKILL"):
            assert told in story, story
        one = " ".join(two.command("why", f"hurt/files/{poisoned['shard']}").split())
        assert "quarantined" in one
        assert "oom" not in one
    finally:
        run.close()


@pytest.mark.long
def test_a_coordinator_whose_host_goes_away_leaves_the_rest_for_its_next_start(
    two: Suite, inputs: Path, undisturbed: dict[str, Any], tmp_path: Path
) -> None:
    run = Inference(two, tmp_path, "moved", inputs, "--pause", "0.2", held=True)
    try:
        run.done(2)
        pids = [one.pid for one in run.ranks().values()]
        coordinator = psutil.Process(two.programs()["coordinator"].pid)
        coordinator.send_signal(signal.SIGTERM)
        wait_for("its end", lambda: not coordinator.is_running(), 45.0)
        log = two.state / "log" / "supervisord.log"
        wait_for("its exit code", lambda: "exited: coordinator (exit status 143; expected)" in log.read_text())
        assert not any(psutil.pid_exists(pid) for pid in pids), "nobody works for a coordinator that is gone"
        two.command("up", "--agents", "2")
        run.release()
        assert run.finish() == 0, run.text() + two.logs()
        assert run.merged() == undisturbed
        # Each shard was done once, but for those that were being worked on.
        assert len({record.lease_id for record, _ in records(run.results)}) <= FILES // SHARD + 4
    finally:
        run.close()


@pytest.mark.long
@pytest.mark.parametrize("seed", seeds(50, 50))
def test_random_kills_change_nothing_in_the_output(
    two: Suite, inputs: Path, undisturbed: dict[str, Any], tmp_path: Path, seed: int
) -> None:
    chance = random.Random(seed)
    run = Inference(two, tmp_path, f"random-{seed}", inputs, "--pause", "0.1", "--drill-oom", str(chance.randrange(16)))
    try:
        # A shard is tried four times: what three kills hit is done.
        victims = [*chance.choices(range(4), k=3), *chance.choices(["coordinator", "agent-0", "lighthouse"], k=2)]
        for victim in chance.sample(victims, len(victims)):
            time.sleep(chance.uniform(0.0, 1.0))
            if isinstance(victim, str):
                two.kill(victim)
            elif victim in (ranks := run.ranks()):
                os.kill(ranks[victim].pid, signal.SIGKILL)
        assert run.finish() == 0, run.text() + two.logs()
        assert run.merged() == undisturbed
    finally:
        run.close()
