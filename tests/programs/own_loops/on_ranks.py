"""``on_ranks.py ddp|fsdp|uneven|probe [cuda]``: a script for torchrun that knows nothing of Seamark."""

import contextlib
import json
import os
import sys

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.fsdp import fully_shard
from torch.utils.data import DataLoader, DistributedSampler

kind, device = sys.argv[1], torch.device("cuda", int(os.environ["LOCAL_RANK"])) if "cuda" in sys.argv else "cpu"
if device != "cpu":
    torch.cuda.set_device(device)
dist.init_process_group("gloo" if device == "cpu" else "nccl")
rank = dist.get_rank()
torch.manual_seed(0)
rows = torch.randn(48 if kind != "uneven" else 48 + 16 * rank, 8)
model = nn.Sequential(nn.Linear(8, 16), nn.Dropout(0.1), nn.Tanh(), nn.Linear(16, 1)).to(device)
if kind == "fsdp":
    mesh = dist.device_mesh.init_device_mesh(torch.device(device).type, (dist.get_world_size(),))
    fully_shard(model[0], mesh=mesh), fully_shard(model, mesh=mesh)
else:
    model = nn.parallel.DistributedDataParallel(model)
optimizer = torch.optim.AdamW(model.parameters(), lr=0.01)
schedule = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.7)
sampler = DistributedSampler(rows)
loader = DataLoader(rows, 4, sampler=sampler, num_workers=1, persistent_workers=True, multiprocessing_context="fork")

if kind == "probe" and rank == 0:
    probe = nn.Linear(8, 1)
    own = torch.optim.SGD(probe.parameters(), 0.1)
    for _ in range(3):
        probe(rows).mean().backward()
        own.step()


def train():
    total = torch.zeros((), device=device)
    with model.join() if kind == "uneven" else contextlib.nullcontext():
        for batch in loader:
            batch = batch.to(device)
            loss = (model(batch) - batch.sum(1, keepdim=True)).square().mean()
            optimizer.zero_grad()
            loss.backward()
            optimizer.step()
            total += loss.detach()
    return total.item()


history = []
for epoch in range(3):
    sampler.set_epoch(epoch)
    model.train()
    history.append(train())
    schedule.step()
    with torch.no_grad():
        history.append(model.eval()(rows.to(device)).mean().item())
if rank == 0:
    with open("result.json", "w") as file:
        json.dump(history, file)
dist.destroy_process_group()
