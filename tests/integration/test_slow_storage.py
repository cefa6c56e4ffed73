"""Seamark's own saves take longer than the limit for hangs, and the job is not restarted for that."""

from __future__ import annotations

from pathlib import Path

import pytest

from support.standalone import TORCH, standalone

pytestmark = [pytest.mark.inprocess, pytest.mark.slow]

SCRIPT = """
import os, sys, time
from concurrent.futures import ThreadPoolExecutor

import torch, torch.distributed as dist

import seamark

out = sys.argv[1]
fast_fsync = os.fsync


def slow_fsync(descriptor):
    path = os.readlink(f"/proc/self/fd/{descriptor}")
    if path.startswith(out) and path.endswith(".pt.tmp"):
        time.sleep(4)
    fast_fsync(descriptor)


os.fsync = slow_fsync


@seamark.Wrapper(idle_timeout=1.5)
def train(call: seamark.CallWrapper):
    dist.init_process_group("gloo")
    live = call.live(lambda: {"model": torch.nn.Linear(2, 1)}, f"{out}/live")
    for _ in live.steps(1):
        live.commit()
    if call.iteration > 0:
        return
    if dist.get_rank() == 0:
        seamark.checkpoints.save(f"{out}/own", 1, {})
        ThreadPoolExecutor().submit(seamark.checkpoints.save, f"{out}/own", 2, {}).result()
    dist.barrier()
    # After the saves, a real hang is found as before.
    open(f"{out}/all saved", "w").close()
    time.sleep(3600)


train()
"""


def test_slow_saves_are_no_hang(tmp_path: Path) -> None:
    script = tmp_path / "train.py"
    script.write_text(SCRIPT)
    with standalone(tmp_path, "--nproc-per-node", "2", *TORCH, script=script, arguments=(str(tmp_path),)) as run:
        assert run.finish() == 0, run.text() + run.logs()
        assert (tmp_path / "all saved").exists(), run.text()
    saved = sorted(str(path.relative_to(tmp_path)) for path in tmp_path.glob("*/*.pt"))
    assert saved == ["live/step_00000001.pt", "own/step_00000001.pt", "own/step_00000002.pt"]
