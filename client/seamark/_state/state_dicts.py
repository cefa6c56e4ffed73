"""Turns a ``state_dict`` into local tensors and plain data, which can be sent and saved, and back."""

from __future__ import annotations

import contextlib
from collections import Counter, defaultdict
from collections.abc import Iterator
from typing import Any

import numpy as np
import torch
from torch import nn

from seamark._state.subclasses import packed_wrapper
from seamark._torch.tensors import PAGED_FOR, is_sharded, is_wrapper, local, paged_on_gpu, unsharded

_UNCHANGED = frozenset({int, float, str, bool, type(None), torch.Tensor})
"""The most common types that `to_builtin` returns as they are."""


def to_builtin(state: Any) -> Any:
    """Returns ``state`` with local tensors for sharded ones, with packed wrappers, and built-in numbers and dicts."""
    if type(state) in _UNCHANGED:
        return paged_on_gpu(state) if hasattr(state, PAGED_FOR) else state
    if isinstance(state, dict):
        return {key: to_builtin(value) for key, value in state.items()}
    if isinstance(state, list | tuple):
        return (list if isinstance(state, list) else tuple)(map(to_builtin, state))
    if isinstance(state, np.generic):
        return state.item()
    own = unsharded(state)
    return packed_wrapper(own) if is_wrapper(own) else own


def from_builtin(state: Any, like: Any) -> Any:
    """Reverses `to_builtin`, restoring sharded tensors and dict subclasses wherever ``like`` has them.

    ``like`` is the state of a newly constructed object. ``state`` has to have passed ``with_wrappers``.
    """
    if isinstance(state, dict) and isinstance(like, dict):
        entries = {key: from_builtin(value, like.get(key)) for key, value in state.items()}
        if isinstance(like, defaultdict):
            return defaultdict(like.default_factory, entries)
        return Counter(entries) if isinstance(like, Counter) else entries
    if isinstance(state, list | tuple) and isinstance(like, list | tuple) and len(state) == len(like):
        return type(state)(map(from_builtin, state, like))
    if not is_sharded(like) or not isinstance(state, torch.Tensor):
        return state
    if state.shape != local(like).shape:
        raise ValueError("only modules and optimizers can continue with another number of shards")
    from torch.distributed.tensor import DTensor

    mesh, placements = like.device_mesh, like.placements
    return DTensor.from_local(state, mesh, placements, run_check=False, shape=like.shape, stride=like.stride())


def for_optimizer(state: Any, optimizer: torch.optim.Optimizer) -> Any:
    """An optimizer's state whose tensors are sharded as its parameters are."""
    parameters = parameters_of(optimizer)
    if not any(map(is_sharded, parameters)):
        return state
    entries = {index: sharded_as(entry, parameters[index]) for index, entry in state["state"].items()}
    return {**state, "state": entries}


def sharded_as(entry: dict[str, Any], parameter: torch.Tensor) -> dict[str, Any]:
    """Converts a parameter's optimizer state to DTensors wherever it has the shape of the parameter's shard."""

    def fits(value: Any) -> bool:
        is_local = isinstance(value, torch.Tensor) and not is_sharded(value)
        return bool(is_local and value.dim() and value.shape == local(parameter).shape)

    return {key: from_builtin(value, parameter) if fits(value) else value for key, value in entry.items()}


def has_torch_format(state: Any) -> bool:
    """Whether the state of an optimizer has the keys that torch gives it. torchtitan's, for example, has others."""
    return isinstance(state, dict) and {"state", "param_groups"} <= state.keys()


def load_exactly(optimizer: torch.optim.Optimizer, state: Any, *, types: bool, devices: bool) -> None:
    """Loads an optimizer's state, preserving the dtypes, devices and strides needed for identical results.

    torch gives each tensor the type and the device of its parameter, which would round master weights. Tensors are also
    serialized without their strides, on which fused optimizers rely.

    Args:
        optimizer: the optimizer to load into.
        state: as `to_builtin` returns it.
        types, devices: whether to keep the dtypes and the devices of the tensors in ``state``.
    """
    state = for_optimizer(state, optimizer)
    with _same_containers(optimizer):
        optimizer.load_state_dict(state)

    def exact(loaded: Any, given: Any, parameter: torch.Tensor) -> Any:
        if isinstance(loaded, dict) and isinstance(given, dict):
            loaded.update({key: exact(loaded[key], given[key], parameter) for key in loaded.keys() & given.keys()})
        elif type(loaded) in (list, tuple) and isinstance(given, list | tuple) and len(loaded) == len(given):
            return type(loaded)(exact(*pair, parameter) for pair in zip(loaded, given, strict=True))
        elif is_wrapper(given) and isinstance(loaded, torch.Tensor):
            # A cast may have dequantized it.
            return given if types and (devices or given.device == loaded.device) else loaded
        elif isinstance(loaded, torch.Tensor) and isinstance(given, torch.Tensor) and loaded.shape == given.shape:
            dtype, device = (given if types else loaded).dtype, (given if devices else loaded).device
            if loaded.shape == parameter.shape and loaded.stride() != parameter.stride() and not is_wrapper(parameter):
                return torch.empty_like(parameter, dtype=dtype, device=device).copy_(given)
            if (loaded.dtype, loaded.device) != (dtype, device):
                return given.to(device, dtype)
        return loaded

    indexes = (index for group in state["param_groups"] for index in group["params"])
    for index, parameter in zip(indexes, parameters_of(optimizer), strict=False):
        if index in state["state"] and parameter in optimizer.state:
            exact(optimizer.state[parameter], state["state"][index], parameter)


@contextlib.contextmanager
def _same_containers(optimizer: torch.optim.Optimizer) -> Iterator[None]:
    """Keeps the identity of an optimizer's ``state`` and ``param_groups`` across ``load_state_dict``.

    torch replaces both, but a wrapper or a script variable may still refer to the originals.
    """
    is_plain = type(optimizer).load_state_dict is torch.optim.Optimizer.load_state_dict
    state, groups = optimizer.state, optimizer.param_groups
    yield
    if is_plain and optimizer.state is not state:
        for before, loaded in ((state, optimizer.state), *zip(groups, optimizer.param_groups, strict=True)):
            before.clear()
            before.update(loaded)
        optimizer.state, optimizer.param_groups = state, groups


def parameters_of(optimizer: torch.optim.Optimizer) -> list[nn.Parameter]:
    """The parameters of all groups, in the order of the ``state_dict``."""
    return [parameter for group in optimizer.param_groups for parameter in group["params"]]


def unprepared(owner: object) -> object:
    """Unwraps an optimizer or LR scheduler from Accelerate's ``prepare``. The wrapper has no state of its own."""
    inside = {"AcceleratedOptimizer": "optimizer", "AcceleratedScheduler": "scheduler"}.get(type(owner).__name__)
    return getattr(owner, inside) if inside else owner


def copied(state: Any, memo: dict[object, torch.Tensor] | None = None) -> Any:
    """A copy of a packed state in the host's memory. With an empty ``memo``, tied tensors stay tied."""
    if isinstance(state, torch.Tensor) and memo is not None and state.layout is torch.strided:
        place = state.device, state.data_ptr(), state.dtype, state.shape, state.stride()
        if place not in memo:
            memo[place] = copied(state)
        return memo[place]
    if isinstance(state, torch.Tensor):
        return state.detach().to("cpu", copy=True)
    if isinstance(state, dict):
        return {key: copied(value, memo) for key, value in state.items()}
    if isinstance(state, list | tuple):
        return type(state)(copied(value, memo) for value in state)
    return state
