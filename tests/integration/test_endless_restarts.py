"""What a restart in process can't mend: the process is replaced, and where that does not help the job ends."""

from __future__ import annotations

import re
from pathlib import Path

import pytest

from support.standalone import TORCH, standalone

pytestmark = pytest.mark.inprocess

SCRIPT = """
import os, sys
import seamark
import torch.distributed as dist

@seamark.Wrapper()
def train(call: seamark.CallWrapper) -> None:
    dist.init_process_group("gloo")
    dist.barrier()
    print("entered", call.iteration, os.getpid(), flush=True)
    if sys.argv[1] == "mistake":
        {}["learning rate"]
    call.ping()
    if call.iteration == 0 and call.state.rank == 1:
        raise RuntimeError("CUDA error: an illegal memory access was encountered")
    dist.barrier()

train()
"""


@pytest.mark.parametrize("fault", ["mistake", "context"])
def test_processes_are_replaced_at_the_third_time_or_at_once(fault: str, tmp_path: Path) -> None:
    script = tmp_path / "script.py"
    script.write_text(SCRIPT)
    with standalone(tmp_path, *TORCH, "--nproc-per-node", "2", script=script, arguments=(fault,)) as run:
        code = run.finish()
        if fault == "context":
            assert code == 0, run.text() + run.logs()
            entered = [re.findall(r"entered (\d+) (\d+)", log) for log in run.logs().split("--- ")]
            processes = [{process for _, process in rank} for rank in entered if len(rank) == 2]
            assert [len(rank) for rank in processes] == [1, 2], "rank 1 alone is another process"
            return
        assert code == 1, run.text() + run.logs()
        iterations = [one["iteration"] for one in run.incidents()]
        assert (iterations[:3], iterations[-1]) == ([0, 1, 2], 100)
        assert "KeyError: 'learning rate', at the same step again in new processes" in run.text()
        assert '{}["learning rate"]' in run.text(), "the traceback is on the terminal"
