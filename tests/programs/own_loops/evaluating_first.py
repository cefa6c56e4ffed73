"""``evaluating_first.py ddp|fsdp``: two ranks with 25 MB of state evaluate their model at the top of each epoch.

With a file ``../wait``, the middle of the third epoch creates ``../reached`` and waits until ``../wait`` is gone. With
``../obstacle``, the script tells Seamark that only the start of an epoch can be resumed.
"""

import os
import sys
import time
from pathlib import Path

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard

dist.init_process_group("gloo")
torch.manual_seed(0)
model = nn.Sequential(nn.Linear(8, 1500), nn.Tanh(), nn.Linear(1500, 1500), nn.Linear(1500, 1))
rows = torch.randn(16, 8)
if sys.argv[1] == "fsdp":
    model = fully_shard(model, mesh=init_device_mesh("cpu", (2,)))
else:
    model = nn.parallel.DistributedDataParallel(model)
optimizer = torch.optim.Adam(model.parameters(), 1e-4)
torch.manual_seed(dist.get_rank())

for epoch in range(4):
    with torch.no_grad():
        os.write(1, f"TOP {epoch} {model(rows).sum().item()!r}\n".encode())
    for step in range(12):
        optimizer.zero_grad()
        model(torch.randn(4, 8)).square().mean().backward()
        optimizer.step()
        if os.path.exists("../obstacle"):
            from seamark._base.ladder import Obstacle, Rung
            from seamark._state.known_losses import note_obstacle
            from seamark._storage.disk.disk_storage import wait_for_writes

            note_obstacle(Obstacle("the state of a simulator", Rung.ANCHOR, is_certain=True))
            wait_for_writes()
        if (epoch, step) == (2, 3) and os.path.exists("../wait"):
            Path("../reached").touch()
            while os.path.exists("../wait"):
                time.sleep(0.05)
dist.destroy_process_group()
