"""A training loop as for torchft 0.2.0. The test changes only ``torchft`` in its imports."""

import hashlib
import os
import time
from datetime import timedelta
from pathlib import Path

import torch
from torch import nn, optim
from torch.utils.data import DataLoader, TensorDataset

# isort: split
from torchft import DistributedDataParallel, DistributedSampler, Manager, Optimizer, ProcessGroupGloo
from torchft.checkpointing.pg_transport import PGTransport

REPLICA_GROUP_ID = int(os.environ["REPLICA_GROUP_ID"])
LAST = Path(os.environ["LAST"])


def load_state_dict(state):
    model.load_state_dict(state["model"])
    optimizer.load_state_dict(state["optim"])


def state_dict():
    return {"model": model.state_dict(), "optim": optimizer.state_dict()}


torch.set_num_threads(1)
torch.manual_seed(REPLICA_GROUP_ID)
inputs = torch.randn(256, 16)
sampler = DistributedSampler(
    TensorDataset(inputs, inputs.sin()),
    replica_rank=REPLICA_GROUP_ID,
    num_replica_groups=2,
    group_rank=0,
    num_replicas=1,
)
batches = DataLoader(sampler.dataset, batch_size=16, sampler=sampler)

pg = ProcessGroupGloo(timeout=timedelta(seconds=20))
manager = Manager(
    pg=pg,
    min_replica_size=1,
    load_state_dict=load_state_dict,
    state_dict=state_dict,
    replica_id=f"ported_{REPLICA_GROUP_ID}",
    timeout=timedelta(seconds=30),
    checkpoint_transport=PGTransport(pg, timeout=timedelta(seconds=10), device="cpu"),
)
model = DistributedDataParallel(manager, nn.Sequential(nn.Linear(16, 32), nn.Tanh(), nn.Linear(32, 16)))
optimizer = Optimizer(manager, optim.AdamW(model.parameters()))
schedule = optim.lr_scheduler.ConstantLR(optimizer)

while not LAST.exists():
    for x, y in batches:
        before = manager.current_step()
        optimizer.zero_grad()
        nn.functional.mse_loss(model(x), y).backward()
        optimizer.step()
        if manager.current_step() > before:
            sha256 = hashlib.sha256(
                b"".join(weight.detach().numpy().tobytes() for weight in model.parameters())
            ).hexdigest()
            print(manager.current_step(), manager.num_participants(), sha256, flush=True)
        time.sleep(0.01)
manager.shutdown()
print("done", flush=True)
