"""The training of `live.py` with plain FSDP2: ``train_fsdp.py SYSTEM WIDTH`` reports each finished step of its rank."""

from __future__ import annotations

import itertools
import json
import os
import statistics
import sys
import time
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.fsdp import fully_shard

EVERY = 20  # steps between two checkpoints

system, width = sys.argv[1], int(sys.argv[2])
torch.set_num_threads(1)
dist.init_process_group("gloo")
torch.manual_seed(0)
mesh = dist.init_device_mesh("cpu", (dist.get_world_size(),))
model = nn.Sequential(*(layer for _ in range(4) for layer in (nn.Linear(width, width), nn.Tanh())))
for module in (*model[::2], model):
    fully_shard(module, mesh=mesh)
optimizer = torch.optim.AdamW(model.parameters(), lr=1e-4)


def train() -> None:
    model(torch.randn(8, width)).square().mean().backward()
    optimizer.step()
    optimizer.zero_grad()


def report(**fields: object) -> None:
    line = {"rank": dist.get_rank(), "pid": os.getpid(), "at": time.monotonic(), **fields}
    with open(f"{os.environ['BENCHMARK_REPORTS']}/{os.getpid()}.jsonl", "a") as file:
        file.write(json.dumps(line) + "\n")


def train_with_track() -> None:
    import seamark

    for step in seamark.track("ckpt", model=model, optimizer=optimizer, max_overhead=None).steps(10**9):
        train()
        report(step=step)


def measure_snapshots() -> None:
    """Reports processor times of all threads. The ranks share the processors, so a clock would count their waiting."""
    import seamark
    from seamark._storage.memory.copying import Copy
    from seamark._worker.host_memory import host_memory

    copies: list[float] = []
    begin_copy, memory = Copy.__init__, host_memory()
    assert memory is not None

    def timed(*arguments: Any, **named: Any) -> None:
        began = time.thread_time()
        begin_copy(*arguments, **named)
        copies.append(time.thread_time() - began)

    Copy.__init__ = timed  # type: ignore[method-assign]
    state = seamark.track(None, model=model, optimizer=optimizer, max_overhead=None)
    ended = time.process_time()
    for step in state.steps(10**9):
        # The vote belongs to the snapshot. Without this wait, its thread's time would count for the step.
        state._run.snapshots.last_vote()
        began = time.process_time()
        train()
        trained = time.process_time()
        if step >= 3:
            tensors = [*model.parameters(), *(value for entry in optimizer.state.values() for value in entry.values())]
            size = sum(getattr(tensor, "_local_tensor", tensor).nbytes for tensor in tensors)
            times = {"step": trained - began, "snapshot": began - ended, "copy": copies[-1], "memcpy": memcpy(size)}
            report(**times, state=size, memory=memory.used_bytes() / dist.get_world_size())
        ended = time.process_time()


def memcpy(size: int) -> float:
    """The time of one copy of so many bytes. Each turn has other memory, which is in no cache, as a slot is."""
    times = []
    for source, target in [(torch.ones(size, dtype=torch.uint8), torch.ones(size, dtype=torch.uint8)) for _ in "abc"]:
        began = time.thread_time()
        target.copy_(source)
        times.append(time.thread_time() - began)
    return statistics.median(times)


def train_with_dcp() -> None:
    import torch.distributed.checkpoint as dcp
    from torch.distributed.checkpoint.state_dict import get_state_dict, set_state_dict

    def state() -> dict[str, Any]:
        return dict(zip(("model", "optimizer"), get_state_dict(model, optimizer), strict=True))

    group = dist.new_group(backend="gloo")
    found = [max((int(path.parent.name) for path in Path("ckpt").glob("*/.metadata")), default=0)]
    dist.broadcast_object_list(found)
    if found[0]:
        dcp.load(saved := state(), checkpoint_id=f"ckpt/{found[0]}")
        set_state_dict(model, optimizer, model_state_dict=saved["model"], optim_state_dict=saved["optimizer"])
    saving: Any = None
    for step in itertools.count(found[0]):
        train()
        report(step=step)
        if (step + 1) % EVERY == 0:
            if saving is not None:
                saving.result()
            saving = dcp.async_save(state(), checkpoint_id=f"ckpt/{step + 1}", process_group=group)


def train_with_lm_resiliency() -> None:
    from lm_resiliency import InMemoryCkptConfig, enable_resiliency

    # Each of its copies goes to the disk, where the new processes find it. By default only every tenth does.
    config = InMemoryCkptConfig(disk_flush_interval=10, disk_folder="ckpt", run_id="benchmark", pin_memory=False)
    handle = enable_resiliency(model, optimizer, enable_detection=False, checkpoint=config, device=torch.device("cpu"))
    for step in itertools.count(handle.step_count):
        train()
        report(step=step)


{
    "track": train_with_track,
    "snapshots": measure_snapshots,
    "dcp": train_with_dcp,
    "lm-resiliency": train_with_lm_resiliency,
}[system]()
