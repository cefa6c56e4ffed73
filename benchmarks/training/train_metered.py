"""A small DDP script for ``--auto-resume``. After each step, it reports its connections with ``socket_meter.py``."""

import time

import socket_meter
import torch
import torch.distributed as dist
from torch import nn

LAYERS, WIDTH = 32, 32
PAUSE = 0.3

dist.init_process_group("gloo")
torch.manual_seed(0)
model = nn.parallel.DistributedDataParallel(nn.Sequential(*[nn.Linear(WIDTH, WIDTH) for _ in range(LAYERS)]))
socket_meter.begin()
optimizer = torch.optim.Adam(model.parameters(), 1e-4)
torch.manual_seed(1 + dist.get_rank())
for _ in range(100_000):
    model(torch.randn(4, WIDTH)).square().mean().backward()
    optimizer.step()
    optimizer.zero_grad()
    socket_meter.report_step()
    time.sleep(PAUSE)
