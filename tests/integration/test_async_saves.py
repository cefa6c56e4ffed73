"""A wrapped function saves with torch's ``async_save`` before and after a fault."""

from __future__ import annotations

from pathlib import Path

import pytest

from support import proofs
from support.standalone import TORCH, standalone

pytestmark = [pytest.mark.inprocess, pytest.mark.proof]

SCRIPT = """
import multiprocessing, os, signal, sys, time

import torch, torch.distributed as dist, torch.distributed.checkpoint as dcp
from torch.distributed.checkpoint.state_dict_saver import AsyncCheckpointerType

import seamark

out, way = sys.argv[1:]


class SlowWriter(dcp.FileSystemWriter):
    def write_data(self, *args):
        time.sleep(1)
        return super().write_data(*args)


def save(name):
    return dcp.async_save(
        {"weights": torch.ones(3)},
        storage_writer=SlowWriter(f"{out}/{name}"),
        planner=dcp.DefaultSavePlanner(enable_plan_caching=True),
        async_checkpointer_type=AsyncCheckpointerType[way],
    )


@seamark.Wrapper()
def train(call: seamark.CallWrapper):
    dist.init_process_group("gloo")
    assert not multiprocessing.active_children()
    if call.iteration == 0:
        save("before").result()
        saving = save("interrupted")
        if dist.get_rank() == 1:
            os.kill(os.getpid(), signal.SIGKILL)
        saving.result()
    # The function returns before this save has ended.
    save("after")


if __name__ == "__main__":
    train()
"""


@pytest.mark.parametrize("way", proofs.size(["THREAD"], ["THREAD", "PROCESS"]))
def test_saves_work_after_a_rank_was_killed_in_one(tmp_path: Path, way: str) -> None:
    pytest.importorskip("torch.distributed.checkpoint._async_process_executor")
    script = tmp_path / "train.py"
    script.write_text(SCRIPT)
    preload = ("--preload", f"{TORCH[1]},torch.distributed.checkpoint")
    with standalone(tmp_path, "--nproc-per-node", "2", *preload, script=script, arguments=(str(tmp_path), way)) as run:
        assert run.finish(150.0) == 0, run.text() + run.logs()
        assert len(run.incidents()) == 1, run.text() + run.logs()
    assert sorted(path.parent.name for path in tmp_path.glob("*/.metadata")) == ["after", "before"]
