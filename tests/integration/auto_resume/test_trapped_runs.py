"""A run that fails twice because of its restore stops, and prints a command that works. Other errors don't stop it."""

from __future__ import annotations

import re
import shlex
import subprocess
from pathlib import Path

import pytest

from support.checkout import PROGRAMS
from support.proofs import size
from support.standalone import SEAMARK, standalone
from support.unchanged_scripts import PRELOAD

pytestmark = pytest.mark.timeout(900)

TIMEOUT = 400.0
TRAPPED = "the run has failed twice in this way since it was restored"


@pytest.fixture(autouse=True)
def without_gpus(monkeypatch) -> None:
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", "")


def failed_job(home: Path, loop: str, fault: str, *options: str) -> tuple[str, dict[str, str]]:
    """Returns the terminal's text and the environment of a job that fails."""
    # Otherwise these short runs would be replayed.
    options = (*options, "--accept-difference")
    options = (*options, *(() if loop == "track" else ("--auto-resume",)), *(PRELOAD if loop == "trainer" else ()))
    script = {"script": PROGRAMS / "trapped.py", "arguments": (loop, fault), "prefix": ("env", "--chdir", str(home))}
    with standalone(home, "--nproc-per-node", "2", *options, **script) as run:
        assert run.finish(TIMEOUT) == 1, run.text() + run.logs()
        return run.text(), {name: value for name, value in run.env.items() if name != "TMPDIR"}


def follow_advice(home: Path, terminal: str, env: dict[str, str]) -> str:
    """Runs the first command that the terminal suggests, and returns its output."""
    command = shlex.split(re.findall(r"^  (seamark run .*)$", terminal, re.MULTILINE)[0])
    done = subprocess.run([*SEAMARK, *command[1:]], cwd=home, env=env, capture_output=True, text=True, timeout=TIMEOUT)
    assert done.returncode == 0, done.stderr
    assert len(list(home.glob("done-*"))) == 2
    return done.stderr


@pytest.mark.proof
@pytest.mark.parametrize("loop", size(["custom"], ["custom", "track", "trainer"]))
def test_the_printed_command_resumes_without_the_likely_variable(tmp_path: Path, loop: str) -> None:
    terminal, env = failed_job(tmp_path, loop, "cache")
    assert TRAPPED in terminal
    assert re.search(r"The likely cause is the saved value of [\w.]+\.table_name \(", terminal), terminal
    assert " s, 2 restarts" in terminal
    assert "to resume once the cause is fixed" not in terminal
    assert re.search(r"step 1[01]\b", follow_advice(tmp_path, terminal, env))


@pytest.mark.long
def test_without_a_likely_variable_the_printed_command_starts_again(tmp_path: Path) -> None:
    terminal, env = failed_job(tmp_path, "custom", "nameless", "--drill", "--max-restarts", "1")
    assert TRAPPED in terminal
    assert "likely cause" not in terminal
    (tmp_path / "killed").mkdir(exist_ok=True)
    assert "--from-scratch deletes the earlier run" in follow_advice(tmp_path, terminal, env)


@pytest.mark.long
def test_a_later_job_shows_the_cure_too(tmp_path: Path) -> None:
    failed_job(tmp_path, "custom", "cache", "--max-restarts", "0")
    terminal, env = failed_job(tmp_path, "custom", "cache")
    assert TRAPPED not in terminal
    assert "if the run did not have this error before it was saved" in terminal
    follow_advice(tmp_path, terminal, env)


@pytest.mark.long
@pytest.mark.parametrize("fault", ["bug", "late bug"])
def test_an_ordinary_bug_after_a_kill_is_not_blamed_on_the_restore(tmp_path: Path, fault: str) -> None:
    terminal, _ = failed_job(tmp_path, "custom", fault)
    assert "failures without progress" in terminal
    assert not re.search(f"{TRAPPED}|SEAMARK_LEAVE_OUT|--from-scratch", terminal), terminal
