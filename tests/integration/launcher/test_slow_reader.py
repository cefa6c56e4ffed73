"""The reader of ``seamark run`` gets all of the script's output, however late it reads."""

import subprocess
from contextlib import contextmanager

import pytest

from support.standalone import DEADLINE, SEAMARK, wait_for
from support.suite import suite

pytestmark = pytest.mark.integration

MIB = 1 << 20
TALKS = """
import pathlib, sys, time

print("begins")
while not pathlib.Path("talk").exists():
    time.sleep(0.01)
for number in range(int(sys.argv[1])):
    print(f"{number:1023d}")
pathlib.Path("done").touch()
"""


@contextmanager
def unread_command(home, lines, *options, env=None):
    """The script has printed all its lines when the block begins, and nobody reads them before it ends."""
    (home / "script.py").write_text(TALKS)
    command = [*SEAMARK, "run", *options, "--preload", "none", "--log-dir", "logs", "script.py", str(lines)]
    with subprocess.Popen(command, env=env, cwd=home, stdout=subprocess.PIPE, stderr=subprocess.PIPE) as process:
        try:
            assert process.stdout.readline() == b"begins\n"
            (home / "talk").touch()
            wait_for("the script to end", (home / "done").exists)
            yield
            out, err = process.communicate(timeout=DEADLINE)
        finally:
            process.terminate()
    assert process.returncode == 0, err
    assert list(map(int, out.split())) == list(range(lines)), err


@pytest.fixture
def own_directories(tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_RUNTIME_DIR", str(tmp_path / "run"))
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "state"))


def test_a_log_that_torchrun_would_write_has_no_limit(tmp_path, own_directories):
    (tmp_path / "script.py").write_text('print("x" * 100_000_000)')
    options = ("--standalone", "--preload", "none", "--log-dir", "logs", "--redirects", "3")
    subprocess.run([*SEAMARK, "run", *options, "script.py"], cwd=tmp_path, timeout=DEADLINE, check=True)
    assert (tmp_path / "logs/rank_0.log").read_bytes().count(b"x") == 100_000_000


def test_a_standalone_job_keeps_more_than_its_memory_holds(tmp_path, own_directories):
    log = tmp_path / "logs/rank_0.log"
    with unread_command(tmp_path, 100_000, "--standalone"):
        wait_for("the last line in the log", lambda: log.read_bytes().endswith(b" 99999\n"))


@pytest.mark.suite
def test_a_log_of_a_standing_cluster_is_shortened_only_once_it_is_printed(tmp_path):
    log = tmp_path / "logs/rank_0.log"
    with suite(tmp_path / "s", agents=1, env={"SEAMARK_LOG_WORKER_MAX_BYTES": str(MIB)}) as made:
        with unread_command(tmp_path, 8_000, "--name", "job", env=made.env):
            wait_for("the job to end", lambda: "succeeded" in made.command("status", "job").lower())
        wait_for("the log to be shortened", lambda: log.stat().st_blocks * 512 <= MIB)
