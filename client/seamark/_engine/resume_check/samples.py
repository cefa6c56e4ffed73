"""Takes samples of weights, gradients and optimizer states, and digests them without waiting for a GPU."""

from __future__ import annotations

import ctypes
import math
import zlib
from collections import defaultdict
from collections.abc import Iterable, Iterator
from typing import Any

import torch

from seamark._torch.tensors import readable_parts, tensors_in

MOST_WEIGHTS = 64
"""The number of evenly spaced weights that stand for all weights of an optimizer."""
OF_STATE, OF_GRADIENTS = 128, 1024
"""The numbers of evenly spaced elements of each tensor. Lost state changes most elements, but noise may change few."""

Numbered = Iterable[tuple[int, Any]]
"""Tensors, each with the number of the weight to which it belongs."""


def to_host(tensor: torch.Tensor, events: list[Any]) -> torch.Tensor:
    """Returns ``tensor`` in host memory. If it is on a GPU, the result is valid after the event added to ``events``."""
    if tensor.is_cpu:
        return tensor
    with torch.cuda.device(tensor.device):
        copy = tensor.to("cpu", non_blocking=True)
        events.append(torch.cuda.Event(blocking=True))
        events[-1].record()
    return copy


class Sample:
    """Some elements of each of many tensors. Read it only after the events that it adds to ``events``."""

    def __init__(self, tensors: Numbered, elements: int, events: list[Any]) -> None:
        alike: defaultdict[object, list[tuple[int, torch.Tensor]]] = defaultdict(list)
        for number, tensor in tensors:
            for part in _readable_parts(tensor):
                # An even stride would often meet the same column of each row.
                stride = part.numel() // elements | 1
                flat = part.flatten()
                alike[part.device, part.dtype].append((number, flat[::stride] if stride > 1 else flat))
        self._copies = [to_host(torch.cat([some for _, some in group]), events) for group in alike.values()]
        self._sizes = [[(number, some.nbytes) for number, some in group] for group in alike.values()]

    def digest(self) -> int:
        """Returns a checksum that is independent of the devices, and of the order of each weight's tensors.

        A tensor of zeros counts as a missing one, because an optimizer starts from either in the same way.
        """
        total = 0
        for copy, sizes in zip(self._copies, self._sizes, strict=True):
            address = copy.data_ptr()
            for number, size in sizes:
                data = ctypes.string_at(address, size)
                address += size
                if data.strip(b"\0"):
                    total += zlib.crc32(data, number)
        return total

    def norm(self) -> float:
        """Returns the Euclidean norm of the elements that are real numbers."""
        return math.hypot(*(copy.double().norm().item() for copy in self._copies if copy.is_floating_point()))


def _readable_parts(tensor: Any) -> list[torch.Tensor]:
    if not isinstance(tensor, torch.Tensor) or torch.nn.parameter.is_lazy(tensor):
        return []
    return [part for part in readable_parts(tensor) if (part.is_cpu or part.is_cuda) and part.numel()]


def chosen_weights(optimizer: Any) -> list[torch.Tensor]:
    """Returns the weights that stand for an optimizer. Frozen ones are left out, because each start computes them."""
    state = getattr(optimizer, "state", {})
    weights = [weight for group in optimizer.param_groups for weight in group["params"]]
    return evenly_spaced([weight for weight in weights if weight.requires_grad or state.get(weight)])


def evenly_spaced[T](items: list[T]) -> list[T]:
    """Returns at most `MOST_WEIGHTS` of the items, with the first and the last one."""
    if len(items) <= MOST_WEIGHTS:
        return items
    return [items[number * (len(items) - 1) // (MOST_WEIGHTS - 1)] for number in range(MOST_WEIGHTS)]


def sample_state(optimizers: Iterable[Any], events: list[Any]) -> tuple[Sample, Sample]:
    """Returns a sample of the optimizers' weights, and one of the states of these weights."""
    weights: list[tuple[int, Any]] = []
    states: list[tuple[int, Any]] = []
    for optimizer in optimizers:
        for weight in chosen_weights(optimizer):
            entry = getattr(optimizer, "state", {}).get(weight)
            states += [(len(weights), tensor) for tensor in _tensors_of(entry)]
            weights.append((len(weights), weight))
    return Sample(weights, OF_STATE, events), Sample(states, OF_STATE, events)


def _tensors_of(entry: Any) -> Iterator[torch.Tensor]:
    for value in entry.values() if isinstance(entry, dict) else [entry]:
        # The general search takes several times as long.
        yield from [value] if isinstance(value, torch.Tensor) else tensors_in(value)


def sample_gradients(optimizer: Any, events: list[Any]) -> Sample:
    """Returns a sample of the gradients that ``optimizer`` is about to apply."""
    return Sample(enumerate(weight.grad for weight in chosen_weights(optimizer)), OF_GRADIENTS, events)
