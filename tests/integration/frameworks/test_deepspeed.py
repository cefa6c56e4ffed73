"""A function that trains with DeepSpeed is restarted in process. This runs only where DeepSpeed is installed."""

from __future__ import annotations

import importlib.util
from pathlib import Path

import pytest

from support.standalone import standalone

pytestmark = [
    pytest.mark.inprocess,
    pytest.mark.skipif(importlib.util.find_spec("deepspeed") is None, reason="needs DeepSpeed"),
]

SCRIPT = """
import os, signal

os.environ["DS_ACCELERATOR"] = "cpu"
import deepspeed, torch

import seamark

# Its collectives in shared memory would have to be compiled.
deepspeed.ops.__compatible_ops__["deepspeed_shm_comm"] = False


@seamark.Wrapper()
def train(call: seamark.CallWrapper):
    deepspeed.init_distributed("gloo")
    torch.manual_seed(0)
    model = torch.nn.Linear(4, 4)
    config = {"train_micro_batch_size_per_gpu": 2, "zero_optimization": {"stage": 2, "reduce_bucket_size": 100}}
    engine, *_ = deepspeed.initialize(model=model, optimizer=torch.optim.Adam(model.parameters()), config=config)
    for step in range(3):
        engine.backward(engine(torch.full((2, 4), step + call.state.rank + 0.5)).square().mean())
        engine.step()
    print("weights", model.weight.tolist())
    torch.distributed.barrier()
    if call.state.rank == 1 and call.iteration == 0:
        raise ValueError("the first fault")
    if call.state.rank == 1 and call.iteration == 1:
        os.kill(os.getpid(), signal.SIGKILL)


train()
"""


def test_each_iteration_computes_the_same_weights(tmp_path: Path) -> None:
    script = tmp_path / "train.py"
    script.write_text(SCRIPT)
    with standalone(tmp_path, "--nproc-per-node", "2", script=script) as run:
        assert run.finish(170.0) == 0, run.text() + run.logs()
        assert len(run.incidents()) == 2, run.text() + run.logs()
    lines = [line for log in tmp_path.glob("state/**/rank_*.log") for line in log.read_text().splitlines()]
    weights = [line for line in lines if line.startswith("weights")]
    assert weights == weights[:1] * 6 != []
