"""``train_slowly.py FILE``: a plain DDP training that prints its steps and weights. It is slow until FILE exists."""

import os
import sys
import time

import torch
import torch.distributed as dist
from torch import nn

STEPS = 400

dist.init_process_group("gloo")
torch.manual_seed(dist.get_rank())
model = nn.parallel.DistributedDataParallel(nn.Sequential(nn.Linear(8, 8), nn.Dropout(0.1), nn.Linear(8, 1)))
optimizer = torch.optim.AdamW(model.parameters(), lr=0.01)
for step in range(STEPS):
    if not os.path.exists(sys.argv[1]):
        time.sleep(0.5)
    inputs = torch.randn(4, 8)
    (model(inputs) - inputs.sum(1, keepdim=True)).square().mean().backward()
    optimizer.step()
    optimizer.zero_grad()
    if dist.get_rank() == 0:
        print(f"made step {step}", flush=True)
if dist.get_rank() == 0:
    print("weights", nn.utils.parameters_to_vector(model.parameters()).tolist(), flush=True)
dist.destroy_process_group()
