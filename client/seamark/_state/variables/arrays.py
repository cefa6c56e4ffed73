"""Gives tensors, arrays and generators their saved values. ``present`` is this process's object, or ``MISSING``."""

from __future__ import annotations

import array
import random
from collections.abc import Callable, Sequence
from typing import Any

import numpy as np
import torch
from torch import nn

from seamark._state.in_place import can_take
from seamark._state.random_numbers import set_state
from seamark._state.variables.baseline import MISSING
from seamark._state.variables.kinds import class_name
from seamark._state.variables.losses import Missing
from seamark._torch import gpu
from seamark._torch.tensors import is_sharded, local

BIT_GENERATORS: dict[str, Any] = {kind.__name__: kind for kind in np.random.BitGenerator.__subclasses__()}
GENERATORS: dict[str, Callable[[Any, int], Any]] = {
    "random": lambda _, __: random.Random(0),
    "torch._C": lambda _, place: torch.Generator(gpu.device_at(place)),
    "numpy.random.mtrand": lambda _, __: np.random.RandomState(0),
    "numpy.random._generator": lambda state, _: np.random.Generator(BIT_GENERATORS[state["bit_generator"]](0)),
}


def restored_generator(present: Any, name: Sequence[str], state: Any, place: int) -> Any:
    """Returns a generator of random numbers with this class name and state."""
    if present is MISSING or class_name(present) != tuple(name):
        if name[0] not in GENERATORS:
            raise Missing
        present = GENERATORS[name[0]](state, place)
    set_state(present, state)
    return present


def restored_array(present: Any, values: np.ndarray[Any, Any], kind: str, *, in_place: bool) -> Any:
    """Returns an array with these values. ``kind`` is the name of its class, or the type code of an ``array.array``."""
    if kind == "bytearray" or len(kind) == 1:
        made: Any = bytearray(values) if kind == "bytearray" else array.array(kind, values.tobytes())
        if type(present) is not type(made):
            return made
        present[:] = made
        return present
    if not isinstance(present, np.ndarray) or (present.shape, present.dtype) != (values.shape, values.dtype):
        return values.copy()
    if in_place and present.flags.writeable:
        present[...] = values
    return present if in_place or np.array_equal(present, values) else values.copy()


def put_into(present: Any, values: torch.Tensor, *, in_place: bool) -> bool:
    """Overwrites a weight, or with ``in_place`` any tensor. Returns whether ``present`` has the values afterwards."""
    is_tensor = isinstance(present, torch.Tensor)
    is_weight = is_tensor and (isinstance(present, nn.Parameter) or (present.is_leaf and present.requires_grad))
    if can_take(present, values) and (in_place or is_weight):
        local(present).copy_(values)
        return True
    if in_place and is_tensor and not is_sharded(present) and present.is_floating_point() == values.is_floating_point():
        # The script has resized it.
        present.data = values.to(present.device, copy=True)
        return True
    return can_take(present, values) and torch.equal(local(present), values.to(local(present).device))


def new_tensor(values: torch.Tensor, place: int, strides: Sequence[int] | None) -> torch.Tensor:
    """Returns a copy of ``values`` on the device at ``place``, with its dimensions in the order of ``strides``."""
    made = torch.empty(values.shape, dtype=values.dtype, device=gpu.device_at(place))
    if strides:
        # The layout decides the order in which kernels add, and so the last bits.
        order = sorted(range(made.dim()), key=lambda dimension: -strides[dimension])
        made = made.permute(order).contiguous().permute([order.index(at) for at in range(made.dim())])
    return made.copy_(values)
