"""Finds the tensors that have NaN or inf, and says which tensors of a state must have neither."""

from __future__ import annotations

import math
from collections.abc import Mapping
from typing import Generic, TypeVar

import torch

from seamark._state.training_state import TrainingState
from seamark._torch.tensors import largest_magnitudes, local

Name = TypeVar("Name")
_TYPES = {torch.float16, torch.bfloat16, torch.float32, torch.float64, torch.complex64, torch.complex128}


def has_floats(value: object) -> bool:
    """Whether it is a tensor that `Scan` can read."""
    return isinstance(value, torch.Tensor) and value.dtype in _TYPES and value.layout is torch.strided


def trained_tensors(state: TrainingState) -> tuple[dict[str, torch.Tensor], dict[str, torch.Tensor]]:
    """By name, this rank's part of the weights that are trained, and of what the optimizers keep for them.

    All else may have NaN or inf for a reason, and may differ by rank: masks, observers, metrics, the best loss.
    """
    parameters = state.named_parameters()
    names = {id(parameter): name for name, parameter in parameters.items()}
    weights = {name: local(weight) for name, weight in parameters.items() if weight.requires_grad}
    kept = {
        f"{owner}'s {str(key).strip()} of {names.get(id(weight)) or f'part {number}'}": local(value)
        for owner, optimizer in state.optimizers()
        for number, (weight, entry) in enumerate(optimizer.state.items())
        if isinstance(entry, dict)
        for key, value in entry.items()
        if has_floats(value) and value.dim()
    }
    return weights, kept


class Scan(Generic[Name]):
    """Reads tensors as they are now. The processor does that at once. A GPU is not waited for.

    Attributes:
        found: the names of those that are known by now not to be finite.
    """

    def __init__(self, tensors: Mapping[Name, torch.Tensor]) -> None:
        self._names = list(tensors)
        self.found: set[Name] = set()
        on_gpus: dict[tuple[torch.device, torch.dtype], dict[Name, torch.Tensor]] = {}
        for name, tensor in tensors.items():
            if not has_floats(tensor) or not tensor.numel():
                continue
            values = torch.view_as_real(tensor.resolve_conj()) if tensor.is_complex() else tensor
            if values.is_cuda:
                on_gpus.setdefault((values.device, values.dtype), {})[name] = values
            # The sum is the quickest pass, but finite values can add up to inf.
            elif not math.isfinite(values.sum()) and not all(map(math.isfinite, values.aminmax())):
                self.found.add(name)
        self._pending = []
        for (device, _), alike in on_gpus.items():
            with torch.cuda.device(device):
                largest = largest_magnitudes(list(alike.values())).to("cpu", non_blocking=True)
                copied = torch.cuda.Event(blocking=True)
                copied.record()
            self._pending.append((device, list(alike), largest, copied))

    def result(self) -> list[Name]:
        """Waits for the GPUs, in any thread. Returns the names of the tensors that are not finite, in their order."""
        for device, names, largest, copied in self._pending:
            with torch.cuda.device(device):
                copied.synchronize()
            self.found |= {name for name, top in zip(names, largest.tolist(), strict=True) if not math.isfinite(top)}
        return [name for name in self._names if name in self.found] if self.found else []
