"""Makes one rank's part of a state from parts that were saved with another number of shards.

Each part has the offsets of its tensors in the whole ones, so a part is copied to wherever it overlaps the new one.
"""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from typing import Any

import torch

from seamark._state.checksums import checksum
from seamark._state.schema import KEYS, OFFSETS, OPTIMIZED
from seamark._state.state_dicts import has_torch_format
from seamark._torch.tensors import offset_of


class Indivisible(RuntimeError):
    """A saved state can't be divided among the present ranks."""


class NewPart:
    """The part of a state that a rank gets.

    Args:
        wanted: the packed state of the new objects. Its tensors only tell the shapes.
    """

    def __init__(self, wanted: Mapping[str, Any]) -> None:
        self._wanted = wanted
        self._state: dict[str, Any] = {}
        self._missing: dict[int, tuple[str, int]] = {}
        """By tensor: its name, and how many of its elements were not in any part so far."""

    def add(self, saved: Mapping[str, Any]) -> None:
        """Takes what this rank needs from a saved part.

        Raises:
            Indivisible: the part has no offsets, because an older Seamark saved it, or it is of another model.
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
                        if isinstance(item, torch.Tensor) and item.dim() and item.shape == saved[model][key].shape:
                            self._take(model, key, entry, into, field, saved)
                        else:
                            into[field] = item
            elif name + OPTIMIZED in self._wanted:
                raise Indivisible(
                    f"the saved state can't be divided again, because the state_dict() of {name} has a format of its "
                    "own: continue with as many shards as before"
                )
            elif name == KEYS["by_rank"]:
                self._state.setdefault(name, {}).update(value)
            elif name != KEYS["gradients"]:
                self._state.setdefault(name, value)

    def state(self) -> dict[str, Any]:
        """The packed state.

        Raises:
            Indivisible: the parts did not have all of it.
        """
        for name, missing in self._missing.values():
            if missing > 0:
                raise Indivisible(f"{missing} elements of {name} are in no part of the saved state")
        return self._state

    def _take(
        self,
        model: str,
        key: str,
        values: Mapping[str, Any],
        into: dict[str, Any],
        field: str,
        saved: Mapping[str, Any],
    ) -> None:
        """Copies what a saved tensor has of the new one, which is as large as a parameter of a model."""
        name = f"{model}.{key}"
        if field not in values or key not in saved.get(model + OFFSETS, {}):
            raise Indivisible(
                f"the saved state can't be divided again: it does not tell where its part of {name} begins. Continue "
                "with as many shards as before, or delete it"
            )
        source, shape = values[field], self._wanted[model][key].shape
        if field not in into:
            into[field] = torch.empty(shape, dtype=source.dtype)
            self._missing[id(into[field])] = name, math.prod(shape)
        elif self._missing[id(into[field])][1] <= 0 and source.shape == shape and source.numel():
            is_same_place = self._wanted[model + OFFSETS][key] == saved[model + OFFSETS][key]
            if is_same_place and checksum(source) != checksum(into[field]):
                raise Indivisible(
                    f"the saved state can't be divided again, because each rank had its own {name}: continue with as "
                    "many ranks as before"
                )
        copied = copy_overlap(into[field], self._wanted[model + OFFSETS][key], source, saved[model + OFFSETS][key])
        self._missing[id(into[field])] = name, self._missing[id(into[field])][1] - copied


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


def offsets(parameters: Mapping[str, Any]) -> dict[str, list[int]]:
    """Where the part of each parameter begins that this rank has."""
    return {key: offset_of(parameter) for key, parameter in parameters.items()}
