"""A restart and a job's end wait for a killed rank's GPU, which is a mock: a device file, a lock and a slow close."""

from __future__ import annotations

import contextlib
import os
import subprocess
import sys
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from seamarkd.agent.keeper.server.cleanup import LEFTOVER_GIVE_UP_SECONDS, STOP_GIVE_UP_SECONDS
from seamarkd.coordinator.model.cluster import NODE_SILENT, STOP_GRACE
from support.checkout import PROGRAMS
from support.requirements import require
from support.standalone import Run, standalone, wait_for

pytestmark = [pytest.mark.integration, pytest.mark.waits]

WITH_GPU = """
mount -t tmpfs none "$0/dev"
cp -a /dev/null /dev/zero /dev/urandom /dev/fuse /dev/fd "$0/dev"
mkdir "$0/dev/shm"
touch "$0/dev/nvidia-uvm"
mount --move "$0/dev" /dev
exec "$@"
"""
"""Runs a command with a /dev of its own, which has the file by which Seamark knows a host with GPUs."""
DRIVER = f'''
"{sys.executable}" "{PROGRAMS}/slow_close.py" "$0/pins" "$0/unpinned" >"$0/mounted" &
until [ -s "$0/mounted" ]; do sleep 0.05; done
trap "kill $!" EXIT
"$@"
'''
SCRIPT = """
import fcntl, os, signal, sys, time
from pathlib import Path

home, is_first = Path(sys.argv[1]), os.environ["TORCHELASTIC_RESTART_COUNT"] == "0"
if os.environ["RANK"] == "0":
    fcntl.flock(os.open(home / "memory", os.O_RDONLY), fcntl.LOCK_EX | fcntl.LOCK_NB)
    if is_first:
        os.open(home / "pins", os.O_RDONLY)
        (home / "trains").touch()
        signal.pause()
elif is_first:
    while not (home / "trains").exists():
        time.sleep(0.05)
    os.kill(os.getpid(), signal.SIGKILL)
"""


@contextlib.contextmanager
def job_with_slow_exit(tmp_path: Path, restarts: int) -> Iterator[Run]:
    can_mount = subprocess.run(["unshare", "--mount", "true"], capture_output=True, check=False).returncode == 0
    require(can_mount and os.access("/dev/fuse", os.W_OK), "needs root and /dev/fuse")
    (tmp_path / "dev").mkdir()
    (tmp_path / "pins").touch()
    (tmp_path / "memory").touch()
    (tmp_path / "script.py").write_text(SCRIPT)
    home = str(tmp_path)
    prefix = ("unshare", "--mount", "sh", "-ec", WITH_GPU, home, "sh", "-ec", DRIVER, home)
    options = ("--nproc-per-node", "2", "--preload", "none", "--max-restarts", str(restarts))
    with standalone(tmp_path, *options, script=tmp_path / "script.py", arguments=(home,), prefix=prefix) as run:
        try:
            yield run
        finally:
            (tmp_path / "unpinned").touch()


def test_no_rank_starts_while_a_stopped_one_keeps_its_gpu_memory(tmp_path: Path) -> None:
    with job_with_slow_exit(tmp_path, restarts=3) as run:
        wait_for("the note", lambda: "the restart waits up to 300 s for the GPU memory" in run.text())
        # Only time tells a restart that waits from one that is about to give up.
        time.sleep(STOP_GRACE + STOP_GIVE_UP_SECONDS + LEFTOVER_GIVE_UP_SECONDS)
        (tmp_path / "unpinned").touch()
        assert run.finish() == 0, run.text() + run.logs()
        assert len(run.incidents()) == 1, run.text()
        assert "the GPU memory is free after" in run.text()


@pytest.mark.long
def test_a_job_does_not_end_while_a_stopped_rank_keeps_its_gpu_memory(tmp_path: Path) -> None:
    with job_with_slow_exit(tmp_path, restarts=0) as run:
        wait_for("the note", lambda: "the job's end waits up to 300 s for the GPU memory" in run.text())
        time.sleep(STOP_GRACE + STOP_GIVE_UP_SECONDS + NODE_SILENT)
        assert run.process.poll() is None, run.text()
        (tmp_path / "unpinned").touch()
        assert run.finish() == 1, run.text() + run.logs()
        # A job that the coordinator has given up on shows no further notice.
        assert "the GPU memory is free after" in run.text()
