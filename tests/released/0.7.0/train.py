"""``train.py KIND``: 20 steps of a script's own loops on two ranks, for ``--auto-resume`` of release 0.7.0.

Later releases must run it as it is. Its files and the variable SLOW are those of the script of 0.3.0. From the eighth
step on, its state has a finished inner loop, an iterator that a loop has borrowed, and one that the steps call.
"""

import itertools
import json
import os
import sys
import time
from pathlib import Path

import torch
import torch.distributed as dist
from torch import nn
from torch.nn.parallel import DistributedDataParallel
from torch.utils.data import DataLoader, DistributedSampler

if os.environ.get("SLOW") and sys.argv[1].endswith("divided"):
    # Only a state of 16 MB is divided, which is too much to keep in git.
    from seamark._storage.memory import memory_storage, packing

    packing.LARGE_STATE = 1
    # A state that is large in memory would be left to the emergency checkpoint.
    memory_storage.MemoryStorage.is_large = False


def rotations(rows):
    for shift in itertools.count(dist.get_rank()):
        yield rows.roll(shift, 0)[:2]


def train(x):
    steps = Path(f"steps-{os.environ['RANK']}")
    with steps.open("a") as file:
        file.write("step\n")
    if os.environ.get("SLOW") and steps.read_text().count("\n") >= 10:
        time.sleep(1.0)
    noisy = x + torch.rand_like(x) * next(scales)
    (model(noisy) - x.sum(1, keepdim=True)).square().mean().backward()
    optimizer.step()
    optimizer.zero_grad()


dist.init_process_group("gloo")
torch.manual_seed(0)
data = torch.rand(40, 4)
model = DistributedDataParallel(nn.Sequential(nn.Linear(4, 4), nn.Tanh(), nn.Linear(4, 1)))
optimizer = torch.optim.AdamW(model.parameters(), lr=0.05)
sampler = DistributedSampler(data)
loader = DataLoader(data, batch_size=3, sampler=sampler)
extra = rotations(data)
scales = iter(DataLoader(torch.rand(20), shuffle=True))
for epoch, extra_steps in enumerate((6, 0)):
    sampler.set_epoch(epoch)
    for batch in loader:
        train(batch)
    for batch in itertools.islice(extra, extra_steps):
        train(batch)
if dist.get_rank() == 0:
    Path("weights.json").write_text(json.dumps(torch.cat([weight.flatten() for weight in model.parameters()]).tolist()))
dist.destroy_process_group()
