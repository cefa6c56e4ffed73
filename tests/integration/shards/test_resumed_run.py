"""A run over shards is killed as a whole, and started again: it goes on, here or on another host."""

from __future__ import annotations

import json
import random
import subprocess
import sys
from contextlib import AbstractContextManager, suppress
from pathlib import Path

import psutil
import pytest

from seamarkd.coordinator.storage.reader import open_read_only
from support.proofs import size
from support.standalone import Run, Standalone, standalone, wait_for

pytestmark = pytest.mark.integration

SCRIPT = """
import json, os, pathlib, sys, time
import seamark

out, size, pause = pathlib.Path(sys.argv[1]), int(sys.argv[2]), float(sys.argv[3])
with seamark.shards("d", size=size, shard_size=1) as shards:
    for shard in shards:
        # A run that is to be killed must not complete first.
        while shard.number == size - 1 and not (out / "last").exists():
            time.sleep(0.05)
        (out / f"{shard.number}.{shard.lease_id}").write_text(str(shard.number**2))
        if shard.complete():
            with (out / "acknowledged").open("a") as file:
                file.write(f"{shard.number} {shard.lease_id}\\n")
        time.sleep(pause)
    if os.environ["RANK"] == "0":
        results = {one.shard: (out / f"{one.shard}.{one.lease_id}").read_text() for one in shards.results()}
        (out / "all.json").write_text(json.dumps(results, sort_keys=True))
"""
OPTIONS = ("--independent", "--nproc-per-node", "2", "--preload", "none")


class Work:
    """What all runs of a job leave behind."""

    def __init__(self, home: Path, shards: int, pause: float) -> None:
        self.home, self.out, self.shards = home, home / "results", shards
        self.expected = {str(number): str(number**2) for number in range(shards)}
        self.out.mkdir(parents=True)
        self.script = home / "script.py"
        self.script.write_text(SCRIPT)
        self.arguments = (str(self.out), str(shards), str(pause))

    def start(self, host: str = "here", *options: str) -> Standalone:
        """The same command again; another host has other local disks."""
        return Standalone(self.home / host, *OPTIONS, *options, script=self.script, arguments=self.arguments)

    def last(self, host: str = "here", *options: str) -> AbstractContextManager[Standalone]:
        """The same, and nothing is left behind, by the killed ones neither."""
        (self.out / "last").touch()
        return standalone(self.home / host, *OPTIONS, *options, script=self.script, arguments=self.arguments)

    def merged(self) -> dict[str, str]:
        """What the last run has made of the accepted results."""
        return dict(json.loads((self.out / "all.json").read_text()))

    def acknowledged(self) -> list[tuple[int, int]]:
        """Shards and the leases under which they were completed, as the ranks were told."""
        file = self.out / "acknowledged"
        lines = file.read_text().splitlines() if file.exists() else []
        return [(int(line.split()[0]), int(line.split()[1])) for line in lines]

    def check(self) -> None:
        """The output is that of an undisturbed run, and nothing was done again after it was acknowledged."""
        assert self.merged() == self.expected
        leases = dict(self.acknowledged())
        assert len(leases) == len(self.acknowledged()), "a shard was acknowledged twice"
        made = [tuple(map(int, path.name.split("."))) for path in self.out.glob("[0-9]*.*")]
        again = [(shard, lease) for shard, lease in made if lease > leases.get(shard, lease)]
        assert not again, "a shard was worked on after it was acknowledged"


def kill_all(run: Run) -> None:
    """SIGKILL to the command and to all that it has started."""
    command = psutil.Process(run.process.pid)
    processes = [command, *command.children(recursive=True)]
    for process in processes:
        with suppress(psutil.NoSuchProcess):
            process.kill()
    run.process.wait()
    run.close()


def killed_and_started_again(work: Work, kills: int, seed: int) -> None:
    rng = random.Random(seed)
    for _ in range(kills):
        before = len(work.acknowledged())
        run = work.start()
        more = before + rng.randrange(1, 2 * work.shards // (kills + 2))
        wait_for("more shards to be done", lambda more=more: len(work.acknowledged()) >= more)
        kill_all(run)
    with work.last() as run:
        assert run.finish() == 0, run.text() + run.logs()
        assert "resumes the previous run of this name (failed)" in " ".join(run.text().split())
    work.check()


@pytest.mark.proof
def test_a_run_that_was_killed_goes_on_when_it_is_started_again(tmp_path: Path) -> None:
    shards, kills, seed = size((40, 1, 0), (400, 10, 1))
    killed_and_started_again(Work(tmp_path, shards, 0.01), kills, seed)


def test_another_host_goes_on_from_the_copy_of_the_books(tmp_path: Path) -> None:
    work = Work(tmp_path, 40, 0.01)
    books = tmp_path / "shared"
    books.mkdir()

    def copied() -> dict[int, int]:
        """The shards that are done by the copy, and their leases."""
        if not (books / "job.db").exists():
            return {}
        with open_read_only(books / "job.db", copy=True) as copy:
            return {shard: lease for one in copy.shards("job").datasets for shard, lease in one.done}

    run = work.start("first", "--books", str(books))
    wait_for("a copy with some shards", copied)
    kill_all(run)
    before = copied()
    with work.last("second", "--books", str(books)) as run:
        assert run.finish() == 0, run.text() + run.logs()
    command = [sys.executable, "-m", "seamarkd.cli", "manifest", "job", "--books", str(books)]
    done = subprocess.run(command, capture_output=True, text=True, timeout=60, check=True)
    (dataset,) = json.loads(done.stdout)["datasets"]
    found = {one["shard"]: one["lease_id"] for one in dataset["shards"] if one["state"] == "DONE"}
    assert len(found) == work.shards
    assert found.items() >= before.items(), "what was copied is not done again"
    assert work.merged() == work.expected
