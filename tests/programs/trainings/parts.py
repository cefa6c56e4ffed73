"""What the small trainings of ``test_verify_*.py`` share. Each script runs the function that its argument names."""

import os

import torch
import torch.distributed as dist
from torch import nn
from torch.nn.parallel import DistributedDataParallel

STEPS = 20
SAMPLES = torch.randn(48, 8, generator=torch.Generator().manual_seed(0))


def network(*middle: nn.Module) -> nn.Sequential:
    torch.manual_seed(0)
    return nn.Sequential(nn.Linear(8, 8), nn.Tanh(), *middle, nn.Linear(8, 1))


def with_adam(model: nn.Module | None = None, lr: float = 0.01) -> dict:
    model = network() if model is None else model
    return {"model": model, "optimizer": torch.optim.AdamW(model.parameters(), lr=lr)}


def batch(step: int) -> torch.Tensor:
    return torch.randn(4, 8, generator=torch.Generator().manual_seed(100 * step + dist.get_rank()))


def loss_of(model: nn.Module, inputs: torch.Tensor) -> torch.Tensor:
    return (model(inputs) - inputs[:, :1]).square().mean()


def validation_loss(step: int) -> int:
    """It is lowest early, and then the model overfits."""
    return abs(step - 6)


def ddp(model: nn.Module) -> DistributedDataParallel:
    return DistributedDataParallel(model, find_unused_parameters=True)


def save(path: str, **state: object) -> None:
    if dist.get_rank() == 0:
        torch.save(state, f"{path}.tmp")
        os.replace(f"{path}.tmp", path)
    dist.barrier()
