"""The times of a restart belong to its own fault, also in a function that never calls ``ping()``."""

from __future__ import annotations

from pathlib import Path

import pytest

from support.standalone import TORCH, standalone

pytestmark = pytest.mark.inprocess

SCRIPT = """
import time
import seamark
import torch.distributed as dist

@seamark.Wrapper()
def train(call: seamark.CallWrapper):
    dist.init_process_group("gloo")
    dist.barrier()
    if call.iteration < 2:
        time.sleep(1.0 if call.state.rank == 0 else 60.0)
        raise ValueError("asked to fail")

train()
"""


def test_each_restart_has_its_own_times(tmp_path: Path) -> None:
    script = tmp_path / "train.py"
    script.write_text(SCRIPT)
    with standalone(tmp_path / "home", "--nproc-per-node", "2", *TORCH, script=script) as run:
        assert run.finish() == 0, run.text() + run.logs()
        first, second = run.incidents()
    for incident, until in ((first, second["failures"][0]["occurred_at"]), (second, float("inf"))):
        begin = incident["failures"][0]["occurred_at"]
        for member, stamps in incident["stamps"].items():
            passed = [stamps[name] for name in ("told", "aborted", "joined", "answered", "group_ready")]
            assert begin < min(passed), member
            assert max(passed) < until, member
