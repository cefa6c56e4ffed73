"""What the scripts of this folder share. It knows nothing of Seamark."""

import hashlib
import random

import numpy as np
import torch
from torch import nn
from torch.utils.data import Dataset

calls = 0


class Noisy(Dataset):
    def __init__(self, size=40):
        self.rows = torch.randn(size, 4, generator=torch.Generator().manual_seed(size))

    def __len__(self):
        return len(self.rows)

    def __getitem__(self, index):
        return self.rows[index] + torch.rand(4) * random.random() * np.random.rand()


class Meter:
    __slots__ = ("count", "total")

    def __init__(self):
        self.total = self.count = 0

    def add(self, value):
        self.total += value
        self.count += 1

    @property
    def mean(self):
        return self.total / self.count


def build(seed=0):
    for set_seed in (torch.manual_seed, random.seed, np.random.seed):
        set_seed(seed)
    model = nn.Sequential(nn.Linear(4, 8), nn.BatchNorm1d(8), nn.Dropout(0.2), nn.Linear(8, 4))
    return model, torch.optim.AdamW(model.parameters(), lr=0.02)


def update(optimizer, loss):
    global calls
    calls += 1
    optimizer.zero_grad()
    loss.backward()
    optimizer.step()
    return loss.item()


def finish(model, *others):
    tensors = (getattr(tensor, "_local_tensor", tensor).cpu() for tensor in model.state_dict().values())
    digest = hashlib.sha256(b"".join(tensor.numpy().tobytes() for tensor in tensors)).hexdigest()
    with open("result", "w") as file:
        print(digest, calls, torch.rand(1).item(), random.random(), *others, file=file)
