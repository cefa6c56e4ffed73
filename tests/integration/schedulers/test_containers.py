"""Root's suites in two containers of a host, which have the same paths and see each other's processes."""

from __future__ import annotations

import contextlib
import os
import sys

import psutil
import pytest

from support.standalone import wait_for
from support.users import host

pytestmark = [
    pytest.mark.suite,
    pytest.mark.skipif(os.geteuid() != 0, reason="needs root, to mount"),
]
RUN = f"{sys.executable} -m seamarkd.cli run --preload none --restart-policy any-failed --name long /tmp/wait.py"


def test_a_command_leaves_the_suite_of_another_container_alone() -> None:
    with host() as one, host() as other:
        script = one.root / "tmp/wait.py"
        script.write_text("import time; print('runs', flush=True); time.sleep(600)")
        own = {"SEAMARK_PATHS_RUN": "/run/of-two-containers"}
        log = one.root / "var/lib/seamark/jobs/long/logs/rank_0.log"
        command = None
        try:
            assert one.seamark(0, "up", **own).returncode == 0
            started = one.as_user(0, "bash", "-c", f"{RUN} > /dev/null 2>&1 & echo $!", **own)
            command = psutil.Process(int(started.stdout))
            wait_for("the rank runs", lambda: log.exists() and "runs" in log.read_text())
            assert other.seamark(0, "status", **own).returncode == 2
            assert other.seamark(0, "down", **own).stdout == "nothing is running\n"
            status = one.seamark(0, "status", "--json", **own)
            assert (status.returncode, '"state": "RUNNING"' in status.stdout) == (0, True), status
        finally:
            one.seamark(0, "down", **own)
            if command is not None:
                # If it has missed the end of its job, it waits for the coordinator to come back.
                with contextlib.suppress(psutil.NoSuchProcess):
                    command.kill()
