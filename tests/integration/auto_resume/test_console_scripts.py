"""A package's command that writes a temporary script and starts its ranks with that, as ``yolo train`` does."""

import os
import subprocess
import sys

import pytest

from support.checkout import PROGRAMS
from support.standalone import SEAMARK
from support.verifying import verify

pytestmark = pytest.mark.timeout(600)

COMMAND = ("--", sys.executable, "-m", "launching_trainer")


@pytest.fixture
def work(tmp_path, monkeypatch):
    monkeypatch.setenv("PYTHONPATH", str(PROGRAMS / "site-packages"), os.pathsep)
    for name in ("XDG_CACHE_HOME", "XDG_STATE_HOME"):
        monkeypatch.setenv(name, str(tmp_path))
    (tmp_path / "work").mkdir()
    return tmp_path / "work"


def test_its_ranks_resume_in_the_same_output_directory(work):
    subprocess.run(COMMAND[1:], cwd=work, check=True)
    command = [*SEAMARK, "run", "--standalone", "--require-resume", *COMMAND]
    done = subprocess.run(command, cwd=work, env=os.environ | {"KILL": "20"}, capture_output=True, text=True)
    assert done.returncode == 0, done.stderr
    assert "resumed from step" in done.stdout + done.stderr
    assert sorted(path.name for path in work.iterdir()) == ["killed", "run0", "run1"]
    assert (work / "run0/loss.csv").read_text() == (work / "run1/loss.csv").read_text()


@pytest.mark.long
def test_verify_takes_the_command_and_compares_its_files(work):
    code, output = verify(work, "--auto-resume", *COMMAND)
    assert (code, "60 saved values" in output, "rank 1 killed" in output) == (0, True, True), output
    assert not list(work.iterdir())
