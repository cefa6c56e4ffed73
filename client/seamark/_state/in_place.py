"""Keeps the addresses of tensors through a restore, although ``load_state_dict`` replaces them.

A CUDA graph that the script has captured before its loop works on these addresses. And a second set of an optimizer's
tensors may not fit into the memory.
"""

from __future__ import annotations

import weakref
from collections import Counter
from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Any

import torch

from seamark._state.state_dicts import parameters_of
from seamark._state.subclasses import ATTRIBUTES
from seamark._torch.tensors import addresses_of, is_wrapper, local, unsharded

KeyPath = tuple[Any, ...]
"""The keys and indexes that lead to a tensor."""


def can_take(existing: Any, values: Any) -> bool:
    """Whether ``values`` can be copied bitwise into the tensor ``existing``."""
    if not all(isinstance(side, torch.Tensor) and side.layout is torch.strided for side in (existing, values)):
        return False
    if is_wrapper(existing) or is_wrapper(values):
        return False
    existing, values = local(existing), local(values)
    is_writable = 0 not in existing.stride() and not existing.is_inference()
    return is_writable and (existing.shape, existing.dtype) == (values.shape, values.dtype)


class OptimizerTensors:
    """The per-parameter state tensors that the optimizers hold before a saved state is loaded."""

    def __init__(self, optimizers: Mapping[str, Any], parameters: Iterable[torch.Tensor]) -> None:
        self._optimizers = optimizers
        found = dict(_tensors_in(self._entries()))
        # Two names for the same memory may have different values in the saved state.
        uses = Counter(addresses_of([*found.values(), *parameters])) if found else Counter()
        self._tensors = {path: tensor for path, tensor in found.items() if uses[local(tensor).data_ptr()] == 1}
        self._by_text = {
            (name, "".join(f"[{key!r}]" for key in ("state", *keys))): tensor
            for (name, *keys), tensor in self._tensors.items()
        }

    def fill(self, name: str, path: str, values: torch.Tensor, device: torch.device) -> torch.Tensor | None:
        """Copies ``values`` into an optimizer's tensor at a ``state_dict`` path.

        Returns that tensor, or None if there is no compatible tensor.
        """
        existing = self._by_text.get((name, path))
        fits = can_take(existing, values) and local(existing).device == device
        return local(existing).copy_(values) if fits else None

    def put_back(self) -> None:
        """After a load, moves the loaded values into the optimizers' original tensors and reinstalls those."""
        _put_back(self._entries(), self._tensors)

    def _entries(self) -> dict[str, Any]:
        return {
            name: [optimizer.state.get(parameter) for parameter in parameters_of(optimizer)]
            for name, optimizer in self._optimizers.items()
        }


class FirstTensors:
    """The initial tensors in tracked dicts and lists, and in the hyperparameters of optimizers.

    Such a tensor is only restored in place if the script has never replaced it. Otherwise it may be a constant of the
    script, as in ``group["lr"] = first_rate * factor``.
    """

    def __init__(self, objects: Mapping[str, Any]) -> None:
        self._objects = objects
        found = _tensors_in(self._containers())
        self._tensors = {path: tensor for path, tensor in found if not tensor.requires_grad and "params" not in path}
        self._of_optimizers = {
            name: list(map(weakref.ref, _top_tensors(thing)))
            for name, thing in objects.items()
            if isinstance(thing, torch.optim.Optimizer) and thing.state
        }

    def replacing_optimizers(self) -> list[str]:
        """Returns the names of the optimizers that had an initial state and have since replaced one of its tensors.

        Their tensors must not be restored in place, because the originals may be constants of the script.
        """
        return [
            name
            for name, first in self._of_optimizers.items()
            if not {id(reference()) for reference in first} <= set(map(id, _top_tensors(self._objects[name])))
        ]

    def still_there(self) -> list[KeyPath]:
        """Returns the paths of the initial tensors that the script has not replaced, and releases the other tensors."""
        containers = self._containers() if self._tensors else {}
        self._tensors = {path: tensor for path, tensor in self._tensors.items() if _at(containers, path) is tensor}
        return list(self._tensors)

    def put_back(self, paths: Sequence[KeyPath]) -> None:
        """After a load, copies the loaded values into the initial tensors at ``paths`` and reinstalls those."""
        _put_back(self._containers(), {path: self._tensors[path] for path in paths if path in self._tensors})

    def _containers(self) -> dict[str, Any]:
        return {
            name: thing.param_groups if isinstance(thing, torch.optim.Optimizer) else thing
            for name, thing in self._objects.items()
        }


def _top_tensors(optimizer: Any) -> list[torch.Tensor]:
    entries = (entry for entry in optimizer.state.values() if isinstance(entry, dict))
    values = (value for entry in entries for value in entry.values() if isinstance(value, torch.Tensor))
    return [tensor for value in values for _, tensor in _tensors_in(value)]


def _tensors_in(value: object, path: KeyPath = ()) -> Iterator[tuple[KeyPath, torch.Tensor]]:
    if isinstance(value, torch.Tensor) and is_wrapper(value):
        # The paths are those of its packed form.
        yield from _tensors_in(vars(unsharded(value)), (*path, ATTRIBUTES))
    elif isinstance(value, torch.Tensor) and value.layout is torch.strided:
        yield path, value
    elif isinstance(value, dict | list):
        for key, item in value.items() if isinstance(value, dict) else enumerate(value):
            yield from _tensors_in(item, (*path, key))


def _at(value: Any, path: KeyPath) -> Any:
    """Returns the nested item at ``path``, or None. Never inserts a key into a defaultdict."""
    for key in path:
        if key == ATTRIBUTES and is_wrapper(value):
            value = vars(unsharded(value))
            continue
        is_index = isinstance(value, list) and key in range(len(value))
        value = value[key] if is_index else value.get(key) if isinstance(value, dict) else None
    return value


def _put_back(containers: Any, tensors: Mapping[KeyPath, torch.Tensor]) -> None:
    for path, existing in tensors.items():
        loaded = _at(containers, path)
        if can_take(existing, loaded) and (existing.device, existing.stride()) == (loaded.device, loaded.stride()):
            if local(existing).data_ptr() != local(loaded).data_ptr():
                local(existing).copy_(local(loaded))
            _at(containers, path[:-1])[path[-1]] = existing
