"""Builds one rank's shard of a state from a checkpoint with a different number of shards.

Each saved shard records its offsets in the full tensors, and is copied wherever it overlaps the new shard.
"""

from __future__ import annotations

import math
from collections.abc import Container, Mapping, Sequence
from typing import Any

import torch

from seamark._state.checksums import checksum
from seamark._state.schema import KEYS, OFFSETS, OPTIMIZED
from seamark._state.state_dicts import has_torch_format
from seamark._state.subclasses import is_packed_wrapper, owner_of
from seamark._torch.modules import public_name
from seamark._torch.tensors import is_sharded, offset_of, parts_of, unsharded


class Indivisible(RuntimeError):
    """Raised when a saved state can't be resharded for the current ranks."""


class NewPart:
    """Assembles one rank's new shard from the saved shards.

    Args:
        wanted: the packed state of the new objects. Its tensors only tell the shapes.
    """

    def __init__(self, wanted: Mapping[str, Any]) -> None:
        self._wanted = wanted
        self._state: dict[str, Any] = {}
        self._missing: dict[int, tuple[str, int]] = {}
        """Maps the id of each new tensor to its name and the number of elements not yet filled."""

    def add(self, saved: Mapping[str, Any]) -> None:
        """Copies the data that this rank needs from one saved shard.

        Raises:
            Indivisible: the shard has no offsets, because it is of FSDP1 or of another model.
        """
        for name, value in saved.items():
            if name + OFFSETS in self._wanted:
                left_out = saved.get(KEYS["unchanged"], {}).get(name, ())
                for key in (key for key in self._wanted[name] if key not in left_out):
                    self._take(name, key, value, self._state.setdefault(name, {}), key, saved)
            elif name + OPTIMIZED in self._wanted and has_torch_format(value):
                optimizer = self._state.setdefault(name, {**value, "state": {}})
                for index, entry in value["state"].items():
                    model, key = saved[name + OPTIMIZED][index]
                    into = optimizer["state"].setdefault(index, {})
                    for field, item in entry.items():
                        if is_packed_wrapper(item) or key not in saved.get(model, (key,)):
                            self._check_same_shard(model, key, saved)
                            into[field] = item
                        elif isinstance(item, torch.Tensor) and item.dim() and item.shape == saved[model][key].shape:
                            self._take(model, key, entry, into, field, saved)
                        else:
                            into[field] = item
            elif name + OPTIMIZED in self._wanted:
                raise Indivisible(
                    f"the saved state can't be resharded, because the state_dict() of {name} has a format of its own: "
                    "continue with as many shards as before"
                )
            elif name == KEYS["by_rank"]:
                self._state.setdefault(name, {}).update(value)
            elif name != KEYS["gradients"]:
                self._state.setdefault(name, value)

    def state(self) -> dict[str, Any]:
        """Returns the assembled shard as a packed state.

        Raises:
            Indivisible: the saved shards did not cover all elements.
        """
        for name, missing in self._missing.values():
            if missing > 0:
                raise Indivisible(f"{missing} elements of {name} are in no part of the saved state")
        return self._state

    def _check_same_shard(self, model: str, key: str, saved: Mapping[str, Any]) -> None:
        """Raises `Indivisible` unless this rank has the saved shard of a parameter whose state is quantized."""

        def shard(state: Mapping[str, Any]) -> list[object]:
            parts = [each for each in state[model] if owner_of(each) == key]
            return [(state[model][each].shape, state[model + OFFSETS].get(each)) for each in parts[:1]]

        if shard(saved) != shard(self._wanted):
            raise _quantized(f"{model}.{key}")

    def _take(
        self,
        model: str,
        key: str,
        values: Mapping[str, Any],
        into: dict[str, Any],
        field: str,
        saved: Mapping[str, Any],
    ) -> None:
        """Copies the overlap of a saved tensor into ``into[field]``, which is shaped like parameter ``key``."""
        name = f"{model}.{key}"
        if _is_flat(saved, model, key) or _is_flat(self._wanted, model, key):
            if owner_of(key) != key:
                raise _quantized(owner_of(name))
            raise Indivisible(
                f"the saved state can't be resharded, because FSDP1 has flattened {public_name(name)}: continue with "
                "as many ranks as before"
            )
        if field not in values or key not in saved.get(model + OFFSETS, {}):
            raise Indivisible(
                f"the saved state can't be resharded: it does not tell where its part of {name} begins. Continue with "
                "as many shards as before, or delete it"
            )
        source, shape = values[field], self._wanted[model][key].shape
        if field not in into:
            into[field] = torch.empty(shape, dtype=source.dtype)
            self._missing[id(into[field])] = name, math.prod(shape)
        elif self._missing[id(into[field])][1] <= 0 and source.shape == shape and source.numel():
            is_same_place = self._wanted[model + OFFSETS][key] == saved[model + OFFSETS][key]
            if is_same_place and checksum(source) != checksum(into[field]):
                raise Indivisible(
                    f"the saved state can't be resharded, because each rank had its own {name}: continue with as many "
                    "ranks as before"
                )
        copied = copy_overlap(into[field], self._wanted[model + OFFSETS][key], source, saved[model + OFFSETS][key])
        self._missing[id(into[field])] = name, self._missing[id(into[field])][1] - copied


def _quantized(name: str) -> Indivisible:
    return Indivisible(
        f"the saved state can't be resharded, because each shard has quantized its own part of {public_name(name)} or "
        "of its optimizer's state: continue with as many shards as before"
    )


def _is_flat(state: Mapping[str, Any], model: str, key: str) -> bool:
    """Whether a state has a parameter without an offset, although it has offsets."""
    return key in state.get(model, ()) and model + OFFSETS in state and key not in state[model + OFFSETS]


def copy_overlap(into: torch.Tensor, at: Sequence[int], source: torch.Tensor, source_at: Sequence[int]) -> int:
    """Copies the elements that two parts of a tensor have in common; returns their number."""
    here, there = [], []
    for size, begin, source_size, source_begin in zip(into.shape, at, source.shape, source_at, strict=True):
        first, last = max(begin, source_begin), min(begin + size, source_begin + source_size)
        if first >= last:
            return 0
        here.append(slice(first - begin, last - begin))
        there.append(slice(first - source_begin, last - source_begin))
    part = into[tuple(here)]
    part.copy_(source[tuple(there)])
    return int(part.numel())


def offsets(parameters: Mapping[str, Any], but: Container[int] = ()) -> dict[str, list[int]]:
    """Returns the offset of this rank's shard in each parameter, except for the ids in ``but``.

    A part of a sharded wrapper has none, unless it has the shape of the shard or is a single number.
    """
    found = {}
    for key, parameter in parameters.items():
        for suffix, part in parts_of(parameter).items() if id(parameter) not in but else ():
            if part.shape == unsharded(parameter).shape:
                found[key + suffix] = offset_of(parameter)
            elif not is_sharded(parameter) or not part.dim():
                found[key + suffix] = offset_of(part)
    return found
