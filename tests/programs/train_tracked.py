"""Ordinary loops with each kind of parallelism, on four ranks that are killed at random moments.

    train_tracked.py OUT fsdp pipeline --faults 10      # with seamark.track
    train_tracked.py OUT fsdp pipeline --plain          # without any call of Seamark: the right result

The kinds are trained one after the other. A file for each fault makes it happen once.
"""

from __future__ import annotations

import argparse
import hashlib
import json
import os
import queue
import random
import signal
import threading
import time
from pathlib import Path

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.device_mesh import init_device_mesh
from torch.nn.parallel import DistributedDataParallel

parser = argparse.ArgumentParser()
parser.add_argument("out", type=Path)
parser.add_argument("kinds", nargs="+", help="ddp, fsdp, hsdp, tp, pipeline, zero, experts or powersgd")
parser.add_argument("--steps", type=int, default=20)
parser.add_argument("--faults", type=int, default=0, help="for each kind; they need three steps each")
parser.add_argument("--seed", type=int, default=0, help="of the faults")
parser.add_argument("--width", type=int, default=64)
parser.add_argument("--device", default="cpu")
parser.add_argument("--plain", action="store_true")
parser.add_argument("--wrapped", action="store_true", help="inside seamark.Wrapper")
options = parser.parse_args()
OUT, WIDTH = options.out, options.width
MOMENTS = ("any", "snapshot", "restore", "any", "any")


def block():
    return nn.Sequential(nn.Linear(WIDTH, 4 * WIDTH), nn.GELU(), nn.Dropout(0.1), nn.Linear(4 * WIDTH, WIDTH))


def sharded(model, kind):
    from torch.distributed.fsdp import fully_shard

    ranks = dist.get_world_size()
    shape, names = ((ranks,), ("data",)) if kind == "fsdp" else ((ranks // 2, 2), ("data", "other"))
    mesh = init_device_mesh(options.device, shape, mesh_dim_names=names)
    if kind == "tp":
        from torch.distributed.tensor.parallel import ColwiseParallel, RowwiseParallel, parallelize_module

        for layer in model:
            parallelize_module(layer, mesh["other"], {"0": ColwiseParallel(), "3": RowwiseParallel()})
    for module in (*model, model):
        fully_shard(module, mesh=mesh["data"] if kind == "tp" else mesh)
    return model


def pipelined(model):
    from torch.distributed.pipelining import PipelineStage, schedules

    rank, ranks = dist.get_rank(), dist.get_world_size()
    # Without these examples, the first step of each process would run an extra forward pass, and draw for its dropout.
    example = torch.empty(4, WIDTH, device=options.device, requires_grad=True)
    stage = PipelineStage(model, rank, ranks, torch.device(options.device), input_args=example, output_args=example)
    # An older torch waits only for the last of several transfers, so its 1F1B hangs over Gloo.
    kind = schedules.Schedule1F1B if hasattr(schedules, "_wait_batch_p2p") else schedules.ScheduleGPipe
    schedule = kind(stage, 4, loss_fn=nn.functional.mse_loss)

    def backward(inputs):
        losses = []
        schedule.step(*[inputs][: rank == 0], **({"target": inputs, "losses": losses} if rank == ranks - 1 else {}))
        return sum(loss.item() for loss in losses)

    return backward


def build(kind):
    """The model, its optimizer, and a function that computes the gradients and returns the loss."""
    rank = dist.get_rank()
    torch.manual_seed(rank if kind == "pipeline" else 0)
    model = forward = nn.Sequential(block(), block()).to(options.device)
    if kind in ("fsdp", "hsdp", "tp"):
        sharded(model, kind)
    elif kind != "pipeline":
        model.insert(1, nn.BatchNorm1d(WIDTH).to(options.device))
        forward = DistributedDataParallel(model, bucket_cap_mb=0.05)
    if kind == "powersgd":
        from torch.distributed.algorithms.ddp_comm_hooks import powerSGD_hook as power

        # With several buckets, the collectives of this hook would overtake each other.
        forward = DistributedDataParallel(model := nn.Sequential(block()).to(options.device))
        forward.register_comm_hook(power.PowerSGDState(None, start_powerSGD_iter=2), power.powerSGD_hook)
    if kind == "experts":
        torch.manual_seed(rank)
        model = forward = nn.Sequential(forward, block(), nn.BatchNorm1d(WIDTH)).to(options.device)
    if kind == "zero":
        from torch.distributed.optim import ZeroRedundancyOptimizer

        optimizer = ZeroRedundancyOptimizer(model.parameters(), torch.optim.AdamW, lr=1e-3)
    else:
        optimizer = torch.optim.AdamW(model.parameters(), lr=1e-3)

    def backward(inputs):
        loss = nn.functional.mse_loss(forward(inputs), inputs.roll(1, 1))
        loss.backward()
        return loss.item()

    return model, optimizer, pipelined(model) if kind == "pipeline" else backward


class Fault:
    """The next fault of a kind, the same on all ranks: its moment and its victims."""

    current: Fault | None = None

    def __init__(self, kind):
        number = len(list(OUT.glob(f"fault_{kind}_*")))
        self._file = OUT / f"fault_{kind}_{number}"
        self._chance = chance = random.Random(f"{options.seed} {kind} {number}")
        self._moment = MOMENTS[number % len(MOMENTS)] if number < options.faults else ""
        ranks = dist.get_world_size()
        self._is_victim = dist.get_rank() in chance.sample(range(ranks), chance.choice([1, 1, 2, ranks]))
        # A number in an attribute would come back with the script's variables, and the terminal would name a queue.
        steps = queue.SimpleQueue()
        self.note_step, self._count_steps = steps.put, steps.qsize
        dist.barrier()
        Fault.current = self

    def happen(self, moment, within=0.0):
        if moment == self._moment and self._is_victim and self._count_steps() == (0 if moment == "restore" else 2):
            self._file.write_text(moment)
            if not within:
                os.kill(os.getpid(), signal.SIGKILL)
            threading.Timer(self._chance.uniform(0, within), os.kill, (os.getpid(), signal.SIGKILL)).start()


def kill_within(owner, method, moment):
    def killing(*arguments, original=getattr(owner, method)):  # noqa: B008
        Fault.current.happen(moment)
        return original(*arguments)

    setattr(owner, method, killing)


overlapped = []
"""The sizes of the copies into pinned memory that a GPU has made beside the training."""


def note_overlap(slot_class):
    def noting(slot, offset, data, original=slot_class.copy_from_gpu):
        if torch.cuda.current_stream() != torch.cuda.default_stream() and slot.data(offset, 1).is_pinned():
            overlapped.append(len(data))
        original(slot, offset, data)

    slot_class.copy_from_gpu = noting


def train(kind):
    fault = Fault(kind)
    model, optimizer, backward = build(kind)
    schedule = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, options.steps)
    totals = {"loss": 0.0}
    torch.manual_seed(dist.get_rank() // 2 if kind == "tp" else dist.get_rank())
    steps = range(options.steps)
    if not options.plain:
        objects = {"model": model, "optimizer": optimizer, "schedule": schedule, "totals": totals}
        # Simulated GPUs copy so slowly that the default would leave snapshots out.
        settings = {"max_overhead": None} if options.device == "cuda" else {}
        steps = seamark.track(OUT / kind, **settings, **objects).steps(options.steps)
    attempt, seconds = fault._file.name, 0.0
    for step in steps:
        began = time.monotonic()
        fault.happen("any", within=1.5 * seconds)
        # In a slot, each tensor of a GPU is filled up to whole rows of 4 kB.
        weights = sum(
            -(-getattr(tensor, "_local_tensor", tensor).nbytes // 4096) * 4096 for tensor in model.parameters()
        )
        report("begins", kind=kind, step=step, attempt=attempt, overlapped=sum(overlapped) / weights)
        overlapped.clear()
        optimizer.zero_grad()
        totals["loss"] += backward(torch.randn(16, WIDTH).to(options.device))
        optimizer.step()
        schedule.step()
        report("step", kind=kind, step=step, attempt=attempt)
        seconds = time.monotonic() - began
        fault.note_step(step)
    digest = hashlib.sha256(repr(totals).encode())
    for tensor in (*model.parameters(), *model.buffers()):
        digest.update(getattr(tensor, "_local_tensor", tensor).detach().cpu().numpy().tobytes())
    report("done", kind=kind, sha256=digest.hexdigest())
    dist.barrier()
    (OUT / f"done_{kind}").touch()


def main():
    if options.device == "cuda":
        torch.cuda.set_device(int(os.environ["LOCAL_RANK"]))
    dist.init_process_group("nccl" if options.device == "cuda" else "gloo")
    for kind in [kind for kind in options.kinds if not (OUT / f"done_{kind}").exists()]:
        train(kind)
    dist.barrier()
    dist.destroy_process_group()


def report(event, **fields):
    with (OUT / f"rank_{os.environ['RANK']}.jsonl").open("a") as file:
        file.write(json.dumps({"event": event, "at": time.monotonic(), "pid": os.getpid(), **fields}) + "\n")


if __name__ == "__main__":
    OUT.mkdir(parents=True, exist_ok=True)
    torch.set_num_threads(1)
    if not options.plain:
        import seamark
        from seamark._storage.memory.index import SnapshotIndex
        from seamark._storage.memory.slots import SnapshotSlot

        kill_within(SnapshotSlot, "publish", "snapshot")
        kill_within(SnapshotIndex, "go_on_from", "restore")
        if options.device == "cuda":
            note_overlap(SnapshotSlot)
    (seamark.Wrapper()(main) if options.wrapped else main)()
