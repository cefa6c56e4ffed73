"""``train.py KIND``: 20 steps of a script's own loop on two ranks, for ``--auto-resume`` of release 0.4.0.

Later releases must run it as it is. Its files and the variable SLOW are those of the script of 0.3.0. The result also
depends on the script's variables and on its place in both loops.
"""

import collections
import copy
import json
import os
import random
import time
from dataclasses import dataclass
from pathlib import Path

import torch
import torch.distributed as dist
from torch import nn
from torch.nn.parallel import DistributedDataParallel
from torch.utils.data import DataLoader, DistributedSampler


@dataclass
class Meter:
    total: float = 0.0
    count: int = 0


def note_step():
    steps = Path(f"steps-{os.environ['RANK']}")
    with steps.open("a") as file:
        file.write("step\n")
    if os.environ.get("SLOW") and steps.read_text().count("\n") >= 10:
        time.sleep(1.0)


def train_epoch(model, average, loader, optimizer, schedule, meter, recent):
    epoch_loss = 0.0
    for x in loader:
        note_step()
        loss = (model(x + random.random() * torch.rand_like(x)) - x.sum(1, keepdim=True)).square().mean()
        optimizer.zero_grad()
        loss.backward()
        optimizer.step()
        schedule.step()
        with torch.no_grad():
            for old, new in zip(average.parameters(), model.parameters(), strict=True):
                old.lerp_(new, 0.1)
        epoch_loss += loss.item()
        meter.total += loss.item()
        meter.count += 1
        recent.append(loss.item())
    return epoch_loss / len(loader)


def main():
    dist.init_process_group("gloo")
    torch.manual_seed(0)
    random.seed(0)
    data = torch.rand(24, 4)
    layers = nn.Sequential(nn.Linear(4, 4), nn.Tanh(), nn.Linear(4, 1))
    model, average = DistributedDataParallel(layers), copy.deepcopy(layers)
    optimizer = torch.optim.AdamW(model.parameters(), lr=0.05)
    schedule = torch.optim.lr_scheduler.StepLR(optimizer, 4, 0.8)
    sampler = DistributedSampler(data)
    loader = DataLoader(data, batch_size=3, sampler=sampler)
    meter, recent, history = Meter(), collections.deque(maxlen=15), []
    for epoch in range(5):
        sampler.set_epoch(epoch)
        history.append(train_epoch(model, average, loader, optimizer, schedule, meter, recent))
    if dist.get_rank() == 0:
        weights = torch.cat([weight.flatten() for weight in (*layers.parameters(), *average.parameters())]).tolist()
        Path("weights.json").write_text(json.dumps([*weights, *history, *recent, meter.total / meter.count]))
    dist.destroy_process_group()


main()
