"""An ordinary DDP script without checkpoint code. Its steps are slow while the file /data/hold exists."""

import hashlib
import os
import time

import torch
import torch.distributed as dist
from torch import nn

dist.init_process_group("gloo")
torch.manual_seed(0)
model = nn.parallel.DistributedDataParallel(nn.Sequential(nn.Linear(8, 16), nn.Dropout(0.1), nn.Linear(16, 1)))
optimizer = torch.optim.Adam(model.parameters(), lr=0.01)
torch.manual_seed(1 + dist.get_rank())
for step in range(1, 1001):
    inputs = torch.randn(16, 8)
    loss = (model(inputs) - inputs.sum(1, keepdim=True)).square().mean()
    optimizer.zero_grad()
    loss.backward()
    optimizer.step()
    print(f"step {step} loss {loss.item():.4f}", flush=True)
    if os.path.exists("/data/hold"):
        time.sleep(0.3)
weights = b"".join(parameter.detach().numpy().tobytes() for parameter in model.parameters())
print(f"final parameters sha256 {hashlib.sha256(weights).hexdigest()}", flush=True)
dist.destroy_process_group()
