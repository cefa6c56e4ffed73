"""A kill for lack of memory is blamed for the death of its victim, and for no later one."""

import re

import psutil
import pytest

from support.container import Container, can_mock_containers
from support.requirements import require
from support.standalone import standalone, wait_for

pytestmark = pytest.mark.integration

BLAME = "no memory left"
SCRIPT = """
import os, time
while True:
    print("step in", os.getpid(), flush=True)
    time.sleep(0.1)
"""


def test_only_the_rank_that_the_kernel_has_killed_is_said_to_lack_memory(tmp_path):
    require(can_mock_containers(), "a mount namespace needs root")
    script = tmp_path / "steps.py"
    script.write_text(SCRIPT)
    options = ("--preload", "none", "--max-restarts", "3")
    with (
        Container() as container,
        standalone(tmp_path, *options, prefix=container.prefix, script=script, quiet=False) as run,
    ):

        def pids():
            return [int(pid) for pid in re.findall(r"step in (\d+)\n", run.text())]

        first, *earlier = wait_for("the first step", pids)
        # The victim is another program.
        container.kills += 1
        wait_for("more steps", lambda: len(pids()) > len(earlier) + 50)
        psutil.Process(first).kill()
        wait_for("the restart", lambda: pids()[-1] != first and "killed by SIGKILL" in run.text())
        assert BLAME not in run.text()
        container.kill_for_memory(psutil.Process(pids()[-1]))
        wait_for("the blame", lambda: BLAME in run.text())
