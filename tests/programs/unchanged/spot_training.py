"""FSDP2 without Seamark. It trains slowly while the file in ``NODE_HOLD`` exists, so that a test can disturb it."""

import hashlib
import os
import time

import torch
import torch.distributed as dist
from torch.distributed.fsdp import fully_shard

dist.init_process_group("gloo")
torch.manual_seed(0)
rows = torch.randn(240, 8)
model = torch.nn.Sequential(torch.nn.Linear(8, 15), torch.nn.Dropout(0.1), torch.nn.Linear(15, 8))
fully_shard(model, mesh=dist.device_mesh.init_device_mesh("cpu", (dist.get_world_size(),)))
optimizer = torch.optim.AdamW(model.parameters())
sampler = torch.utils.data.DistributedSampler(rows)
loader, step = torch.utils.data.DataLoader(rows, 4, sampler=sampler), 0
for epoch in range(int(os.environ["EPOCHS"])):
    sampler.set_epoch(epoch)
    for batch in loader:
        (model(batch) - batch).square().mean().backward()
        optimizer.step()
        optimizer.zero_grad()
        print(f"STEP {(step := step + 1)} of {os.getpid()}", flush=True)
        time.sleep(0.2 * os.path.exists(os.environ.get("NODE_HOLD", "")))
weights = [weight.full_tensor().tolist() for weight in model.parameters()]
print(f"RESULT {hashlib.md5(repr(weights).encode()).hexdigest()}", flush=True)
dist.destroy_process_group()
