"""A function that closes nothing runs again and again in one process, and nothing piles up there."""

from __future__ import annotations

import json
from pathlib import Path

import pytest

from support.standalone import TORCH, standalone

pytestmark = pytest.mark.inprocess

SCRIPT = """
import json, logging, multiprocessing, sys, threading, time
from pathlib import Path

import torch.distributed as dist
from torch.utils.data import DataLoader
from torch.utils.tensorboard import SummaryWriter

import seamark

out = Path(sys.argv[1])
helpers = []


@seamark.Wrapper()
def train(call: seamark.CallWrapper) -> dict[str, int]:
    dist.init_process_group("gloo")
    log = logging.getLogger("training")
    log.addHandler(logging.FileHandler(out / "log"))
    writer = SummaryWriter(str(out / "board"))
    writer.add_scalar("loss", 1.0, call.iteration)
    batches = iter(DataLoader(range(100), num_workers=1))
    next(batches)
    if not helpers:
        helpers.append(multiprocessing.Process(target=time.sleep, args=(1000,), daemon=True))
        helpers[0].start()
    call.ping()
    log.error("iteration %d", call.iteration)
    if call.iteration < 2:
        raise ValueError(f"fault {call.iteration}")
    return {
        "handlers": len(log.handlers),
        "writers": sum(type(one).__module__.startswith("tensorboard") for one in threading.enumerate()),
        "processes": len(multiprocessing.active_children()),
    }


if __name__ == "__main__":
    (out / "result").write_text(json.dumps(train()))
"""


def test_nothing_piles_up(tmp_path: Path) -> None:
    script = tmp_path / "train.py"
    script.write_text(SCRIPT)
    with standalone(tmp_path, "--nproc-per-node", "1", *TORCH, script=script, arguments=(str(tmp_path),)) as run:
        assert run.finish() == 0, run.text() + run.logs()
        assert run.logs().count("the function has left process") == 1
    assert (tmp_path / "log").read_text().splitlines() == [f"iteration {number}" for number in range(3)]
    # The worker of the last DataLoader, and the process that the function keeps.
    assert json.loads((tmp_path / "result").read_text()) == {"handlers": 1, "writers": 1, "processes": 2}
