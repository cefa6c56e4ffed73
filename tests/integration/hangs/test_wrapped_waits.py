"""A wrapped function has the same hang rule and settings as a tracked loop, and restarts in process."""

from __future__ import annotations

import re
from pathlib import Path

import pytest

from support.standalone import TORCH, standalone

pytestmark = pytest.mark.inprocess

SCRIPT = """
import os, time
import seamark, torch, torch.distributed as dist

def upload(seconds):
    time.sleep(seconds)

@seamark.Wrapper()
def train(call: seamark.CallWrapper):
    print("PID", os.getpid(), flush=True)
    dist.init_process_group("gloo")
    model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(2, 1))
    for step in range(10):
        if dist.get_rank() == 1:
            match call.state.restarts, step:
                case 0, 2:
                    upload(6)
                case 0, 4:
                    dist.recv(torch.ones(1), 0)
                case 1, 6:
                    upload(3600)
        model(torch.ones(2)).sum().backward()
        call.ping()

train()
"""


def test_a_pause_is_waited_for_but_a_deadlock_and_a_blocked_rank_restart_in_process(tmp_path: Path) -> None:
    script = tmp_path / "script.py"
    script.write_text(SCRIPT)
    settings = ("--env=SEAMARK_DEADLOCK_TIMEOUT=2", "--env=SEAMARK_WAIT_TIMEOUT=10")
    with standalone(tmp_path, *TORCH, "--nproc-per-node", "2", *settings, script=script) as run:
        assert run.finish() == 0, run.text() + run.logs()
        deadlock, blocked = (incident["failures"][0] for incident in run.incidents())
        assert re.search(r"progress for \d s: .*rank 1 waits in a collective", deadlock["cause"]["text"])
        assert re.search(r"progress for 1\d s: rank 1 waits at \S*script.py:6 in upload", blocked["cause"]["text"])
        assert blocked["rank"] == 1
        assert re.search(r"rank 1 waits at \S*script.py:6 in upload. Seamark waits until", run.text())
        assert len(set(re.findall(r"PID (\d+)", run.logs()))) == 2
