"""Sets gradients for the local shard of a parameter, which may be a ``DTensor``."""

from __future__ import annotations

from typing import Any

import torch

from seamark._torch.tensors import local as local


def set_gradient(parameter: Any, gradient: torch.Tensor) -> None:
    """Sets ``parameter.grad`` from the gradient of this rank's local shard."""
    if not hasattr(parameter, "device_mesh"):
        parameter.grad = gradient
        return
    from torch.distributed.tensor import DTensor

    parameter.grad = DTensor.from_local(
        gradient,
        parameter.device_mesh,
        parameter.placements,
        run_check=False,
        shape=parameter.shape,
        stride=parameter.stride(),
    )
