"""``seamark run`` on a suite: signals to it reach the ranks of all hosts, and its output is not its job's matter."""

from __future__ import annotations

import os
import signal
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from support.standalone import SEAMARK, wait_for
from support.suite import Suite, suite

pytestmark = [pytest.mark.suite]

SCRIPT = """
import os, pathlib, signal, subprocess, time

here, rank = pathlib.Path(__file__).parent, os.environ["RANK"]

def hear(signum, frame):
    with open(here / f"heard-{rank}", "a") as file:
        file.write(f"{signal.Signals(signum).name} ")

signal.signal(signal.SIGUSR1, hear)
if rank != "2":
    signal.signal(signal.SIGUSR2, hear)
child = subprocess.Popen(["sleep", "1000"])  # as a DataLoader's workers, it has no handler
(here / f"up-{rank}").touch()
while not (here / "finish").exists():
    time.sleep(0.01)
assert child.poll() is None
child.kill()
"""
RANKS = range(4)


@pytest.fixture(scope="module")
def two(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Suite]:
    """Two agents with two places each."""
    with suite(tmp_path_factory.mktemp("l"), agents=2, slots=2) as made:
        yield made


@contextmanager
def unread(two: Suite) -> Iterator[subprocess.Popen[bytes]]:
    """A launcher that follows the job from elsewhere, and whose reader is gone."""
    reader, writer = os.pipe()
    os.close(reader)
    command = [*SEAMARK, "run", "--attach", "job"]
    with subprocess.Popen(command, env=two.env, stderr=writer) as process:
        os.close(writer)
        yield process
        process.kill()


def heard(home: Path, rank: int) -> list[str]:
    path = home / f"heard-{rank}"
    return path.read_text().split() if path.exists() else []


def test_each_rank_gets_a_signal_once_and_none_is_ended_by_it(two: Suite, tmp_path: Path) -> None:
    script = tmp_path / "script.py"
    script.write_text(SCRIPT)
    options = ("--preload", "none", "--restart-policy", "any-failed", "--nnodes", "2", "--nproc-per-node", "2")
    run = two.run(tmp_path, *options, script=script)
    try:
        wait_for("the ranks", lambda: all((tmp_path / f"up-{rank}").exists() for rank in RANKS))
        with unread(two) as attached:
            run.process.send_signal(signal.SIGUSR1)
            wait_for("the first", lambda: "SIGUSR1 was given to 4 of 4 ranks" in run.text())
            run.process.send_signal(signal.SIGUSR2)
            wait_for("the second", lambda: "SIGUSR2 was given to 3 of 4 ranks; 1 has no handler" in run.text())
            wait_for("all to hear", lambda: sum(len(heard(tmp_path, rank)) for rank in RANKS) == 7)
            assert [heard(tmp_path, rank) for rank in RANKS] == [
                ["SIGUSR1"] + ["SIGUSR2"] * (rank != 2) for rank in RANKS
            ]
            (tmp_path / "finish").touch()
            assert run.finish() == 0, run.text()
            assert " s, no restart" in run.text()
            assert attached.wait(30.0) == 0, "what it could not print changes nothing"
    finally:
        run.close()
