"""A training whose ranks have as much work as the test says: train_unevenly.py OUT KIND [uneven]

    wrapped     DDP in seamark.Wrapper, without ping()
    tracked     DDP with BatchNorm in a loop of seamark.track, with two batches in each step
    fsdp        FSDP2 in a loop of seamark.track
    pipeline    each rank is a stage

A step has 0.2 s of work. With ``uneven``, that is on the processor, each batch has 50 to 150 % of it, and the middle
stage of a pipeline twice as much. The file OUT/slow has a node, a factor for the work there, and the number of such
steps after which its ranks stop until the file is gone. Rank 1 raises the text in OUT/raise once. OUT/end ends the
training.
"""

from __future__ import annotations

import contextlib
import itertools
import os
import random
import sys
import time
from pathlib import Path

import torch
import torch.distributed as dist
from torch import nn

import seamark

OUT, KIND, IS_UNEVEN = Path(sys.argv[1]), sys.argv[2], "uneven" in sys.argv
RANK, RANKS = int(os.environ["RANK"]), int(os.environ["WORLD_SIZE"])
DEVICE = torch.device("cuda", RANK) if os.environ.get("ON_GPUS") else torch.device("cpu")
slow_batches = 0


def work(batches_per_step):
    global slow_batches
    seconds = 0.2 / batches_per_step
    with contextlib.suppress(FileNotFoundError):
        node, factor, steps = (OUT / "slow").read_text().split()
        if node == os.environ["SEAMARK_NODE"]:
            seconds, slow_batches = seconds * float(factor), slow_batches + 1
            while slow_batches > int(steps) * batches_per_step and (OUT / "slow").exists():
                time.sleep(0.05)
    if RANK == 1 and (OUT / "raise").exists():
        raise RuntimeError((OUT / "raise").rename(OUT / "raised").read_text())
    if not IS_UNEVEN:
        time.sleep(seconds)
        return
    seconds *= random.uniform(0.5, 1.5) * (2 if KIND == "pipeline" and RANK == 1 else 1)
    # Most of it waits, so that half an hour of this leaves room for other tests.
    time.sleep(0.8 * seconds)
    until = time.thread_time() + 0.1 * seconds
    while time.thread_time() < until:
        pass


class Work(nn.Module):
    def forward(self, batch):
        work(2 if KIND == "tracked" else 1)
        return batch


def has_ended():
    ends = torch.tensor(float((OUT / "end").exists()), device=DEVICE)
    dist.all_reduce(ends)
    return bool(ends)


def step_of_stage(model):
    batch = torch.ones(4, 8)
    if RANK > 0:
        dist.recv(batch, RANK - 1)
    result, gradient = model(batch.requires_grad_()), torch.ones(4, 8)
    if RANK < RANKS - 1:
        dist.send(result.detach(), RANK + 1)
        dist.recv(gradient, RANK + 1)
    result.backward(gradient)
    if RANK > 0:
        dist.send(batch.grad, RANK - 1)


def train():
    if DEVICE.type == "cuda":
        torch.cuda.set_device(DEVICE)
        dist.init_process_group("nccl", device_id=DEVICE)  # Otherwise torch 2.16 takes the GPU of LOCAL_RANK.
    else:
        dist.init_process_group("gloo")
    torch.manual_seed(0)
    norm = nn.BatchNorm1d(8) if KIND == "tracked" else nn.Identity()
    model = nn.Sequential(nn.Linear(8, 8), norm, Work(), nn.Linear(8, 8)).to(DEVICE)
    if KIND == "fsdp":
        from torch.distributed.fsdp import fully_shard

        mesh = dist.init_device_mesh(DEVICE.type, (RANKS,))
        for part in (model[0], model[3], model):
            fully_shard(part, mesh=mesh)
    elif KIND != "pipeline":
        model = nn.parallel.DistributedDataParallel(model)
    optimizer = torch.optim.SGD(model.parameters(), lr=1e-3)
    is_tracked = KIND in ("tracked", "fsdp")
    steps = (
        seamark.track(OUT / "saved", model=model, optimizer=optimizer).steps(10**9) if is_tracked else itertools.count()
    )
    for step in steps:
        if KIND == "pipeline":
            step_of_stage(model)
        else:
            if KIND == "tracked":
                with model.no_sync():
                    model(torch.randn(4, 8, device=DEVICE)).square().mean().backward()
            model(torch.randn(4, 8, device=DEVICE)).square().mean().backward()
        optimizer.step()
        optimizer.zero_grad()
        with (OUT / f"steps_{RANK}").open("a") as file:
            print(step, os.environ["SEAMARK_NODE"], file=file)
        if has_ended():
            break


(train if KIND in ("tracked", "fsdp") else seamark.Wrapper()(train))()
