"""``with_fsdp1.py STRATEGY [original] [accelerate] [offload] [cuda]``: FSDP1 with all state that it hides or rebuilds.

The model has tied and frozen weights, buffers that FSDP1 casts, and a layer that counts. Gradients outlive an update.
"""

import contextlib
import json
import os
import sys

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.fsdp import CPUOffload, FullyShardedDataParallel, MixedPrecision, ShardingStrategy
from torch.distributed.fsdp.sharded_grad_scaler import ShardedGradScaler
from torch.distributed.fsdp.wrap import ModuleWrapPolicy
from torch.utils.data import DataLoader, DistributedSampler


class Block(nn.Module):
    def __init__(self):
        super().__init__()
        self.linear, self.calls = nn.Linear(8, 8), 0
        self.register_buffer("mean", torch.zeros(8))
        self.register_buffer("drift", torch.zeros(8), persistent=False)

    def forward(self, rows):
        if self.training:
            self.calls += 1
            self.mean.lerp_(rows.detach().mean(0).to(self.mean.dtype), 0.1)
            self.drift.add_(0.01)
        return torch.tanh(self.linear(rows - self.mean.clone()) + self.drift.clone()) * (1 + self.calls / 100)


def build():
    torch.manual_seed(0)
    layers = nn.Sequential(nn.Linear(8, 8), Block(), nn.Dropout(0.1), Block(), nn.Linear(8, 8))
    layers[4].weight = layers[0].weight
    layers[3].requires_grad_(False)
    return layers


def loss_of(batch):
    batch = batch.to(device)
    return (model(batch).float() - batch.flip(1)).square().mean()


def evaluate():
    model.eval()
    with torch.no_grad():
        loss = loss_of(rows).item()
    model.train()
    return loss


def train_by_hand():
    for number, batch in enumerate(loader):
        # With original parameters, torch fails in no_sync() for tied weights in mixed precision.
        with contextlib.nullcontext() if "original" in sys.argv else model.no_sync():
            scaler.scale(loss_of(batch[:2])).backward()
        scaler.scale(loss_of(batch[2:])).backward()
        scaler.step(optimizer)
        scaler.update()
        if number % 3 == 2:
            optimizer.zero_grad()


def train_with_accelerate():
    for batch in loader:
        with accelerator.accumulate(model):
            accelerator.backward(loss_of(batch))
            if accelerator.sync_gradients:
                accelerator.clip_grad_norm_(model.parameters(), 1.0)
            optimizer.step()
            optimizer.zero_grad()


device = torch.device("cuda", int(os.environ["LOCAL_RANK"])) if "cuda" in sys.argv else torch.device("cpu")
rows = torch.randn(48, 8, generator=torch.Generator().manual_seed(1))
options = {
    "sharding_strategy": ShardingStrategy[sys.argv[1]],
    "auto_wrap_policy": ModuleWrapPolicy([Block]),
    "use_orig_params": "original" in sys.argv,
    "cpu_offload": CPUOffload("offload" in sys.argv),
}
if "accelerate" in sys.argv:
    from accelerate import Accelerator, FullyShardedDataParallelPlugin

    plugin = FullyShardedDataParallelPlugin(fsdp_version=1, **options)
    accelerator = Accelerator(fsdp_plugin=plugin, mixed_precision="bf16", gradient_accumulation_steps=2)
    model = accelerator.prepare(build())
    assert isinstance(model, FullyShardedDataParallel)
    optimizer = torch.optim.AdamW(model.parameters(), lr=0.01)
    optimizer, loader = accelerator.prepare(optimizer, DataLoader(rows, 2, shuffle=True))
    train = train_with_accelerate
else:
    if device.type == "cuda":
        torch.cuda.set_device(device)
    dist.init_process_group("nccl" if device.type == "cuda" else "gloo")
    precision = MixedPrecision(torch.bfloat16, torch.float32, buffer_dtype=torch.bfloat16)
    model = FullyShardedDataParallel(build(), device_id=device, mixed_precision=precision, **options)
    optimizer = torch.optim.AdamW(model.parameters(), lr=0.01)
    scaler = ShardedGradScaler(device.type, init_scale=2.0, growth_interval=5)
    loader = DataLoader(rows, 4, sampler=DistributedSampler(rows))
    train = train_by_hand

history = [evaluate()] if "original" in sys.argv else []
for _ in range(3):
    train()
    history.append(evaluate())
with FullyShardedDataParallel.summon_full_params(model, writeback=False):
    history.append([weight.tolist() for weight in model.parameters()])
if dist.get_rank() == 0:
    with open("result.json", "w") as file:
        json.dump(history, file)
dist.destroy_process_group()
