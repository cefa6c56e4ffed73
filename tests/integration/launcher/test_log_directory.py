"""A ``--log-dir`` with the user's own files in it: they stay as they are, and ``seamark logs`` finds the ranks'."""

from __future__ import annotations

import hashlib
import os
import subprocess
from pathlib import Path

import pytest

from support.standalone import SEAMARK, Run, standalone
from support.suite import suite

GENERATIONS = 5
"""One more than are kept."""
SCRIPT = """
import os, signal, sys
generation, rank = int(os.environ["TORCHELASTIC_RESTART_COUNT"]), os.environ["RANK"]
print("begins", generation, flush=True)
if generation < int(sys.argv[1]) and rank == "0":
    os.kill(os.getpid(), signal.SIGKILL)
"""
NAMES = ["keeper.log", "store.log", "rank_0.log", "rank_0.log.1", "rank_1.log"]
NAMES += [f"rank_0.generation_{number}.log" for number in range(1, GENERATIONS + 1)]
OPTIONS = ("--preload", "none", "--restart-policy", "any-failed", "--nproc-per-node", "2")


def theirs(directory: Path) -> dict[str, str]:
    return {name: hashlib.sha256((directory / name).read_bytes()).hexdigest() for name in NAMES}


@pytest.fixture
def taken(tmp_path: Path) -> Path:
    """A directory in which a user has files of all names that Seamark uses."""
    (tmp_path / "script.py").write_text(SCRIPT)
    directory = tmp_path / "logs"
    directory.mkdir()
    for name in NAMES:
        (directory / name).write_text(f"mine: {name}\n")
    return directory


def shown(run: Run) -> str:
    command = [*SEAMARK, "logs", run.name, "--rank", "0", "-n", "1"]
    return subprocess.run(command, env=run.env, capture_output=True, text=True, timeout=60, check=True).stdout


@pytest.mark.integration
def test_a_users_files_outlive_a_standalone_job(tmp_path: Path, taken: Path) -> None:
    before = theirs(taken)
    options = (*OPTIONS, "--log-dir", os.path.relpath(taken))
    with standalone(tmp_path, *options, script=tmp_path / "script.py", arguments=(str(GENERATIONS),)) as run:
        assert run.finish() == 0, run.text()
        assert f"{taken}/rank_1.log exists and is not Seamark's" in run.text()
        assert shown(run) == f"[rank 0] begins {GENERATIONS}\n"
    assert theirs(taken) == before
    kept = {f"rank_0.generation_{number}.seamark.log" for number in range(2, GENERATIONS + 1)}
    assert {path.name for path in taken.glob("rank_0.*seamark*")} == kept, "its own files are removed as ever"


@pytest.mark.suite
def test_a_users_files_outlive_a_job_of_the_suite(tmp_path: Path, taken: Path) -> None:
    before = theirs(taken)
    with suite(tmp_path / "s", agents=1) as one:
        options = (*OPTIONS, "--log-dir", str(taken))
        run = one.run(tmp_path, *options, script=tmp_path / "script.py", arguments=("0",))
        try:
            assert run.finish() == 0, run.text()
        finally:
            run.close()
    assert theirs(taken) == before
    assert shown(run) == "[rank 0] begins 0\n", "also when the suite has ended"
