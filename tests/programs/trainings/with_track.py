"""Trainings with ``seamark.track``: ``with_track.py FUNCTION [wrapped]``"""

# This import comes first, so that it is the one that imports torch if nothing is preloaded.
from seamark import Wrapper, track

# isort: split
import sys

import torch
import torch.distributed as dist
from parts import SAMPLES, STEPS, batch, ddp, loss_of, network, with_adam
from torch import nn
from torch.distributed.device_mesh import init_device_mesh
from torch.utils.data import DataLoader, DistributedSampler


def update(model, optimizer, inputs):
    optimizer.zero_grad()
    (loss := loss_of(model, inputs)).backward()
    optimizer.step()
    return loss.item()


def warm_up(optimizer):
    return torch.optim.lr_scheduler.LambdaLR(optimizer, lambda step: (step + 1) / 30)


def plain():
    model, optimizer = with_adam(ddp(network())).values()
    for step in track("ckpt", model=model, optimizer=optimizer).steps(STEPS):
        update(model, optimizer, batch(step))


def fsdp():
    from torch.distributed.fsdp import fully_shard

    model, optimizer = with_adam(fully_shard(network(nn.Dropout(0.2)), mesh=init_device_mesh("cpu", (2,)))).values()
    schedule, totals = warm_up(optimizer), {"loss": 0.0}
    state = track("ckpt", model=model, optimizer=optimizer, schedule=schedule, totals=totals)
    for step in state.steps(STEPS):
        totals["loss"] += update(model, optimizer, batch(step))
        schedule.step()


def by_epochs():
    model, optimizer = with_adam(ddp(network())).values()
    sampler = DistributedSampler(SAMPLES)
    loader = DataLoader(SAMPLES, 4, sampler=sampler)
    state = track("ckpt", model=model, optimizer=optimizer)
    for epoch in state.epochs(10):
        sampler.set_epoch(epoch)
        for inputs in state.epoch(loader):
            update(model, optimizer, inputs)


def untracked_schedule():
    model, optimizer = with_adam(ddp(network())).values()
    schedule = warm_up(optimizer)
    for step in track("ckpt", model=model, optimizer=optimizer).steps(STEPS):
        update(model, optimizer, batch(step))
        schedule.step()


def sum_in_a_variable():
    model, optimizer = with_adam(ddp(network())).values()
    totals, seen = {"samples": 0}, 0
    for step in track("ckpt", model=model, optimizer=optimizer, totals=totals).steps(STEPS):
        totals["samples"] = seen = seen + 4
        update(model, optimizer, batch(step))


def main():
    dist.init_process_group("gloo")
    globals()[sys.argv[1]]()


if __name__ == "__main__":
    (Wrapper()(main) if "wrapped" in sys.argv else main)()
