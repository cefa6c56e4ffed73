"""The commands of docs/start/tutorial.md do what it says."""

from __future__ import annotations

import re
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from support.checkout import ROOT
from support.proofs import size
from support.standalone import DEADLINE, descendants_of, wait_for
from support.suite import Suite

PAGE = (ROOT / "docs/start/tutorial.md").read_text()


def blocks(language: str) -> list[str]:
    return re.findall(rf"^```{language}\n(.*?)^```", PAGE, re.MULTILINE | re.DOTALL)


def losses(output: str) -> list[tuple[int, str]]:
    return [(int(step), loss) for step, loss in re.findall(r"^step (\d+) loss (\S+)$", output, re.MULTILINE)]


class Reader:
    """Types the page's commands one after the other, in an empty directory."""

    def __init__(self, home: Path) -> None:
        self.suite = Suite(home, private=True)
        self.env = self.suite.env | {"PATH": f"{Path(sys.executable).parent}:{self.suite.env['PATH']}"}
        self.directory = home / "tutorial"
        self.directory.mkdir()
        self.output = home / "output"
        self.commands = "".join(blocks("bash")).splitlines()

    def type(self, beginning: str, pid: str = "") -> str:
        command = self._next(beginning).replace("PID", pid)
        done = subprocess.run(
            ["bash", "-c", command], cwd=self.directory, env=self.env, capture_output=True, text=True, check=False
        )
        assert done.returncode == 0, done.stdout + done.stderr
        return done.stdout + done.stderr

    @contextmanager
    def training(self) -> Iterator[str]:
        """Starts a job, and gives the pid of rank 1 after ten steps. At the end it waits for the job's success."""
        command = ["bash", "-c", self._next("seamark run")]
        with self.output.open("w") as file:
            job = subprocess.Popen(
                command, cwd=self.directory, env=self.env, stdin=subprocess.DEVNULL, stdout=file, stderr=file
            )
        try:
            wait_for("ten steps", lambda: job.poll() is not None or len(losses(self.output.read_text())) >= 10)
            assert job.poll() is None, self.output.read_text()
            yield re.findall(r"rank 1 pid (\d+)", self.output.read_text())[0]
            assert job.wait(DEADLINE) == 0, self.output.read_text()
        finally:
            job.terminate()
            job.wait()

    def skip(self, beginning: str) -> None:
        self._next(beginning)

    def _next(self, beginning: str) -> str:
        assert self.commands[0].startswith(beginning)
        return self.commands.pop(0)


@pytest.fixture
def reader(tmp_path: Path) -> Iterator[Reader]:
    made = Reader(tmp_path)
    yield made
    made.suite.end()
    wait_for("the tutorial's processes to end", lambda: not descendants_of(str(tmp_path)), 20.0)


@pytest.mark.integration
@pytest.mark.proof
@pytest.mark.timeout(400)
def test_a_reader_who_follows_the_tutorial_sees_what_it_says(reader: Reader) -> None:
    (script,) = blocks("python")
    assert "seamark" not in script
    script = script.replace("time.sleep(0.3)", "time.sleep(0.1)")  # A test types faster.
    (reader.directory / "train.py").write_text(script)
    with reader.training() as pid:
        reader.type("kill", pid)
    plain = losses(reader.output.read_text())
    assert [step for step, _ in plain].count(0) == 2
    assert "SIGKILL" in reader.type("seamark why")

    if size(False, True):
        assert "EQUAL bit by bit" in reader.type("seamark verify")
    else:
        reader.skip("seamark verify")  # It costs two more jobs, and has tests of its own.

    reader.type("seamark up")
    assert "host-1" in reader.type("seamark status")
    with reader.training() as pid:
        reader.type("kill", pid)
    tracked = losses(reader.output.read_text())
    assert set(tracked) == set(plain)
    # Rank 0 may have printed a step that rank 1 had not finished, and one finished step may be repeated.
    assert len(tracked) <= 100 + 2
    why = reader.type("seamark why")
    assert "SIGKILL" in why
    assert "from the host's memory" in why
    reader.type("seamark down")
    assert reader.commands == []


def test_the_tutorial_starts_a_suite_on_the_hosts_of_its_file(tmp_path: Path) -> None:
    (command,) = blocks("sh")
    (tmp_path / "hosts").write_text("localhost\n127.0.0.2\n")
    env = {"HOME": str(tmp_path), "PATH": f"{Path(sys.executable).parent}:/usr/bin:/bin"}
    done = subprocess.run(
        ["bash", "-c", f"{ROOT}/{command.strip()} --dry-run"], cwd=tmp_path, env=env, capture_output=True, text=True
    )
    assert done.returncode == 0, done.stderr
    assert "+ ssh 127.0.0.2 " in done.stdout
