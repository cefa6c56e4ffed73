"""A script makes and destroys its process group many times, outside and inside of a wrapped function."""

from __future__ import annotations

from pathlib import Path

import pytest

from support.standalone import TORCH, standalone

pytestmark = [pytest.mark.long, pytest.mark.inprocess]

SCRIPT = """
import os, time
from datetime import timedelta

import torch, torch.distributed as dist

rank = int(os.environ["RANK"])


def stages():
    open_files = []
    for stage in range(12):
        # Each rank is late once before it makes the group, and once before it destroys it.
        time.sleep(0.2 * (stage == rank + 1))
        dist.init_process_group("gloo", timeout=timedelta(seconds=30))
        total = torch.ones(1)
        dist.all_reduce(total, group=dist.new_group())
        assert total.item() == 2
        time.sleep(0.2 * (stage == rank + 3))
        dist.destroy_process_group()
        if stage == 6 and rank == 0:
            dist.init_process_group("gloo", store=dist.HashStore(), rank=0, world_size=1)
            dist.destroy_process_group()
        open_files.append(len(os.listdir("/proc/self/fd")))
    return open_files[1]


def wrapped(call: "seamark.CallWrapper"):
    early = stages()
    # Destroyed groups are freed on another thread.
    while len(os.listdir("/proc/self/fd")) > early + 4:
        time.sleep(0.05)
    if call.iteration == 0 and rank == 1:
        raise ValueError("the only fault")
    print("done in iteration", call.iteration)


stages()
# Without Seamark, torch 2.6 hangs at about one of a hundred such ends.
for number in range(300):
    dist.init_process_group("gloo", init_method=f"file://{__file__}.{number}", rank=rank, world_size=2)
    dist.all_reduce(torch.ones(1))
    dist.barrier()
    dist.destroy_process_group()
import seamark

seamark.Wrapper()(wrapped)()
"""


@pytest.mark.parametrize("preload", [TORCH, ("--preload", "none")])
def test_each_group_finds_its_ranks_and_is_freed(tmp_path: Path, preload: tuple[str, str]) -> None:
    script = tmp_path / "train.py"
    script.write_text(SCRIPT)
    with standalone(tmp_path, "--nproc-per-node", "2", "--max-restarts", "0", *preload, script=script) as run:
        assert run.finish() == 0, run.text() + run.logs()
        assert run.logs().count("done in iteration 1") == 2, run.text() + run.logs()
