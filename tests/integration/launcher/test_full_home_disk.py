"""The disk with a standalone job's logs, database and sockets is full. The job runs as it would under torchrun."""

from __future__ import annotations

import json
import os
import secrets
import signal
import socket
import subprocess
from collections.abc import Iterator
from contextlib import ExitStack, closing, suppress
from pathlib import Path

import pytest

from seamarkd.config.directories import IN_MEMORY
from support.full_disks import Disk, disk_of
from support.standalone import SEAMARK, Run, wait_for

TALKS = """
import os, pathlib, subprocess, sys, time

signs, rank = pathlib.Path(sys.argv[1]), os.environ["RANK"]
attempt = os.environ["TORCHELASTIC_RESTART_COUNT"]
print("rank", rank, "begins attempt", attempt, "as", os.getpid(), flush=True)
for turn in ("first", "last"):
    while not (signs / turn).exists():
        time.sleep(0.01)
    print("padding", "." * 20_000, flush=True)
    os.write(2, f"rank {rank} writes {turn} by itself\\n".encode())
    subprocess.run(["echo", f"rank {rank} has a {turn} child"], check=True)
if (signs / "last").read_text():
    raise KeyError("the script's own bug")
"""
SHARDS = """
import pathlib, sys, time
import seamark

for shard in seamark.shards("rows", size=3, shard_size=1):
    print("has shard", shard.number, flush=True)
    while not pathlib.Path(sys.argv[1], "first").exists():
        time.sleep(0.01)
    print("reports shard", shard.number, flush=True)
    shard.complete()
"""
NO_LOGS, NO_RECORDS = "seamark: the logs in", "can't be recorded"


class Jobs(ExitStack):
    """Starts jobs whose state and run directories are on ``disk``."""

    def __init__(self, home: Path, disk: Disk) -> None:
        super().__init__()
        self.home, self.disk = home, disk
        self.env = os.environ | {"XDG_STATE_HOME": f"{disk.place}/state", "XDG_RUNTIME_DIR": f"{disk.place}/run"}
        self.env["SEAMARK_SECRET"] = secrets.token_hex(16)

    def start(self, *options: str, source: str = TALKS) -> Run:
        (script := self.home / "script.py").write_text(source)
        more = {"script": script, "arguments": (str(self.home),), "prefix": self.disk.prefix, "quiet": False}
        run = Run(self.home / secrets.token_hex(2), "--preload", "none", *options, env=self.env, **more)
        return self.enter_context(closing(run))

    def allow(self, turn: str, text: str = "") -> None:
        (self.home / "sign").write_text(text)
        (self.home / "sign").rename(self.home / turn)

    def ask(self, *arguments: str) -> str:
        command = [*self.disk.prefix, *SEAMARK, *arguments]
        return subprocess.run(command, env=self.env, capture_output=True, text=True, check=False).stdout

    def log(self, name: str) -> str:
        return "".join(path.read_text() for path in self.disk.view.glob(f"state/seamark/standalone/job/**/{name}"))


@pytest.fixture
def jobs(tmp_path: Path) -> Iterator[Jobs]:
    with disk_of(tmp_path / "d", "16m") as disk, Jobs(tmp_path, disk) as made:
        yield made
    with suppress(OSError):
        (IN_MEMORY / f"seamark-run-{os.geteuid()}").rmdir()


def wait_said(run: Run, text: str) -> str:
    """Waits for a line that contains ``text``, and returns it."""

    def line() -> str:
        assert run.process.poll() is None or text in run.text(), run.text()
        return next((line for line in run.text().splitlines() if text in line), "")

    return wait_for(repr(text), line)


def kill(run: Run, rank: int, attempt: int) -> None:
    os.kill(int(wait_said(run, f"rank {rank} begins attempt {attempt}").split()[-1]), signal.SIGKILL)


@pytest.mark.parametrize("inodes", [False, True])
@pytest.mark.parametrize("from_start", [False, True])
def test_a_job_restarts_on_a_full_disk_and_its_records_catch_up(jobs: Jobs, from_start: bool, inodes: bool) -> None:
    if from_start:
        jobs.disk.fill(inodes=inodes)
    run = jobs.start("--standalone", "--restart-policy", "any-failed")
    for attempt in (0, 1):
        wait_said(run, f"begins attempt {attempt}")
        # The second time, it takes the room that the database had reserved.
        jobs.disk.fill(inodes=inodes)
        for ballast in jobs.disk.view.glob("state/**/*.ballast"):
            ballast.unlink()
            jobs.disk.fill(inodes=inodes)
        kill(run, 0, attempt)
    wait_said(run, "begins attempt 2")
    jobs.allow("first")
    for text in ("writes first by itself", "has a first child", NO_LOGS, NO_RECORDS):
        wait_said(run, text)

    jobs.disk.free()
    wait_for("the log to catch up", lambda: "first child" in jobs.log("rank_0.generation_2.log"))
    wait_for("status to find the job", lambda: "standalone job job" in jobs.ask("status"))
    jobs.allow("last")
    assert run.finish() == 0, run.text()
    assert (run.text().count(NO_LOGS), run.text().count(NO_RECORDS)) == (1, 1), run.text()
    assert "No space left" not in run.text().replace("(No space left on device)", ""), run.text()
    assert jobs.log("rank_0.generation_2.log").count("." * 20_000) == 2
    assert "begins attempt 1" in jobs.log("rank_0.generation_1.log")
    assert len(json.loads(jobs.ask("why", "job", "--json"))["incidents"]) == 2


@pytest.mark.parametrize(("ending", "code"), [("", 0), ("fails", 1), ("stopped", 143)])
def test_a_job_ends_with_its_own_exit_code_while_the_disk_stays_full(jobs: Jobs, ending: str, code: int) -> None:
    # An earlier job of this name has left a database, which can't be opened without room.
    jobs.allow("first")
    jobs.allow("last")
    assert jobs.start("--standalone").finish() == 0
    (jobs.home / "last").unlink()
    for ballast in jobs.disk.view.glob("state/**/*.ballast"):
        ballast.unlink()
    jobs.disk.fill(inodes=True)

    run = jobs.start("--standalone", "--max-restarts", "0")
    wait_said(run, "first child")
    run.process.terminate() if ending == "stopped" else jobs.allow("last", ending)
    assert run.finish() == code, run.text()
    assert ("exited with code 1: KeyError" in run.text()) == (ending == "fails"), run.text()
    assert run.text().count("first child") == 1 + (ending == "fails" and "last lines" in run.text())


def test_the_same_command_on_two_hosts_needs_no_room_either(jobs: Jobs) -> None:
    with socket.create_server(("127.0.0.1", 0)) as free:
        port = free.getsockname()[1]
    jobs.disk.fill(inodes=True)
    place = ("--nnodes", "2", "--master-addr", "127.0.0.1", "--master-port", str(port))
    runs = [jobs.start(*place, "--restart-policy", "any-failed", "--node-rank", str(rank)) for rank in (0, 1)]
    wait_said(runs[0], "rank 0 begins")
    kill(runs[1], 1, 0)
    wait_said(runs[1], "begins attempt 1")
    jobs.allow("first")
    jobs.allow("last")
    for rank, run in enumerate(runs):
        assert run.finish() == 0, run.text()
        assert f"rank {rank} has a last child" in run.text()
        assert run.text().count(NO_LOGS) == 1, run.text()
    # The other host's terminal leaves out the notes from before it has joined.
    assert runs[0].text().count(NO_RECORDS) == 1, runs[0].text()


def fill_without_ballast(jobs: Jobs) -> None:
    """Fills the disk, and takes away the reserve that the coordinator makes whenever there is room."""
    for ballast in jobs.disk.view.glob("state/**/*.ballast"):
        ballast.write_text("not Seamark's any more")
    jobs.disk.fill()


def test_shards_still_wait_for_a_durable_ledger(jobs: Jobs) -> None:
    run = jobs.start("--standalone", "--independent", source=SHARDS)
    wait_said(run, "has shard 0")
    fill_without_ballast(jobs)
    jobs.allow("first")
    wait_said(run, "can't write to the database")
    assert "has shard 2" not in run.text()
    jobs.disk.free()
    assert run.finish() == 0, run.text()
    (rows,) = json.loads(jobs.ask("manifest", "job"))["datasets"]
    assert [shard["state"] for shard in rows["shards"]] == ["DONE"] * 3

    fill_without_ballast(jobs)
    again = jobs.start("--standalone", "--independent", source=SHARDS)
    wait_said(again, "free some space")
    assert "has shard" not in again.text()
    jobs.disk.free()
    assert again.finish() == 0, again.text()
