"""Directories on a share, which is a FUSE mount here: it has no lasting file handles, and its server can be stopped."""

from __future__ import annotations

import os
import shutil
import signal
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import msgspec
import pytest

from seamark.protocol.messages import SaveReport, SharedState
from seamarkd.agent.host import directory_watch
from seamarkd.agent.host.log_files import log_tail
from seamarkd.agent.host.log_limits import shorten
from seamarkd.agent.host.own_logs import MARKS, create_log, identity_of, is_own, remove_log
from seamarkd.agent.rules.state import Job, Node
from seamarkd.cli.log_tail import Tail
from support.job_specs import job_spec
from support.standalone import wait_for
from support.suite import suite

pytestmark = pytest.mark.integration

LIMIT = 64 << 10
SCRIPT = """
import os, sys, time
print("began", flush=True)
while not os.path.exists(sys.argv[1]):
    time.sleep(0.05)
"""


@contextmanager
def mounted(source: Path, place: Path) -> Iterator[subprocess.Popen[bytes]]:
    """The server that shows ``source`` at ``place``."""
    if shutil.which("bindfs") is None:
        pytest.skip("bindfs is not installed")
    source.mkdir(exist_ok=True)
    place.mkdir()
    with subprocess.Popen(["bindfs", "-f", "-o", "attr_timeout=0,entry_timeout=0", source, place]) as server:
        try:
            wait_for("the mount", lambda: os.path.ismount(place) or server.poll() is not None)
            if server.poll() is not None:
                pytest.skip("this user can't mount a FUSE file system")
            yield server
        finally:
            server.send_signal(signal.SIGCONT)
            server.terminate()


def test_two_hosts_know_the_same_log_and_leave_the_files_of_the_user_alone(tmp_path: Path) -> None:
    here, there = tmp_path / "here", tmp_path / "there"
    with mounted(tmp_path / "disk", here), mounted(tmp_path / "disk", there):
        path = create_log(here / "rank_0.log")
        assert create_log(there / path.name) == there / path.name
        assert identity_of(there / path.name) == identity_of(path)
        assert list(Tail(path).begin(None)) == log_tail(path) == []
        with path.open("a") as file:
            file.write("first\n")
        assert list(Tail(path).begin(None)) == list(Tail(path).begin(5)) == [b"first"]

        for _ in range(2):
            with path.open("a") as file:
                file.write("line\n" * LIMIT)
            shorten(there / path.name, LIMIT)
        older = here / "rank_0.log.1"
        assert (log_tail(path), len(list(Tail(older).begin(None)))) == ([], LIMIT)
        for log in (path, older):
            remove_log(log)
        assert (os.listdir(here), os.listdir(here / MARKS)) == ([MARKS], ["README"])

        create_log(path).unlink()
        path.write_text("mine")
        assert not is_own(path)
        assert create_log(path).name == "rank_0.seamark.log"


@pytest.mark.parametrize("use", ["checkpoint_dir", "cwd", "chosen by the script"])
def test_each_directory_of_a_job_is_watched(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, use: str) -> None:
    monkeypatch.setattr(directory_watch, "PROBLEM_AFTER", 0.2)
    share, node = tmp_path / "mount", Node("n", str)
    places = {"log_dir": str(tmp_path), "cwd": str(tmp_path), "checkpoint_dir": ""}
    node.jobs["job"] = Job("job", job_spec(**places | ({use: str(share)} if use in places else {})))
    watch = directory_watch.DirectoryWatch(node)
    if use not in places:
        watch.heard(SharedState("job", "job/0", "i", 0, msgspec.json.encode(SaveReport(str(share), 1)).decode()))
    with mounted(tmp_path / "disk", share) as server:
        server.send_signal(signal.SIGSTOP)
        wait_for("the problem", lambda: watch.look() and f" {share} has not returned for " in "".join(node.problems))
        server.send_signal(signal.SIGCONT)
        wait_for("its end", lambda: watch.look() and not node.problems)
        assert os.listdir(share) == []


def test_status_names_a_log_directory_that_hangs_and_other_jobs_go_on(tmp_path: Path) -> None:
    share, script, end = tmp_path / "mount", tmp_path / "script.py", tmp_path / "end"
    script.write_text(SCRIPT)
    with mounted(tmp_path / "disk", share) as server, suite(tmp_path / "suite", agents=1) as made:
        options = ("--preload", "none", "--log-dir", str(share / "logs"))
        run = made.run(tmp_path / "run", *options, script=script, arguments=(str(end),))
        try:
            log = share / "logs/rank_0.log"
            wait_for("the rank", lambda: log_tail(log) == ["began"])
            server.send_signal(signal.SIGSTOP)
            # The agent has to start another keeper, whose log is on the share.
            made.keepers("job")[0].kill()
            wait_for("the problem", lambda: f"node host: a write to {log.parent} has not returned" in made.problems())
            made.command("run", "--name", "other", "--preload", "none", str(script), str(script))
            server.send_signal(signal.SIGCONT)
            made.wait_healthy()
            end.touch()
            assert run.finish() == 0, run.text()
            assert made.command("logs", "job").split()[-1:] == ["began"]
        finally:
            server.send_signal(signal.SIGCONT)
            run.close()
