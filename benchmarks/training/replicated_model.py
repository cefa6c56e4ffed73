"""A DDP model with BatchNorm, a large constant buffer and Adam, for state_copies.py."""

import torch
import torch.distributed as dist
from torch import nn

WIDTH = 512


def build(megabytes):
    """The model and its optimizer. The weights, their two moments and the buffer take a quarter of the state each."""
    torch.manual_seed(0)
    layers = megabytes // 4
    net = nn.Sequential(*[nn.Linear(WIDTH, WIDTH, bias=False) for _ in range(layers)], nn.BatchNorm1d(WIDTH))
    for layer in net[:-1]:
        nn.init.orthogonal_(layer.weight)
    net.register_buffer("table", torch.rand(layers * WIDTH, WIDTH))
    model = nn.parallel.DistributedDataParallel(net)
    torch.manual_seed(1 + dist.get_rank())
    return model, torch.optim.Adam(model.parameters(), 1e-4)


def train_step(model, optimizer):
    model(torch.randn(4, WIDTH)).sub(torch.randn(4, WIDTH)).square().mean().backward()
    optimizer.step()
    optimizer.zero_grad()
