"""Restores the state of bitsandbytes' paged optimizers into paged memory.

That memory leaves the GPU when the GPU is full. ``load_state_dict`` would put a copy of it on the GPU for good.
"""

from __future__ import annotations

import contextlib
from collections.abc import Iterator, Mapping
from typing import Any

import torch

from seamark._state.in_place import can_take
from seamark._state.state_dicts import has_torch_format
from seamark._state.subclasses import load_parts


@contextlib.contextmanager
def keeping_pages(optimizer: Any, saved: Any) -> Iterator[Any]:
    """Fills an object's paged tensors, if it has any. Yields the rest of ``saved``, which the block has to load."""
    if not getattr(optimizer, "is_paged", False) or not hasattr(optimizer, "init_state") or not has_torch_format(saved):
        yield saved
        return
    # The first step does this too. It decides which weights get a state of 32 bits.
    optimizer.check_overrides()
    places = [
        (group, weight, group_number, number)
        for group_number, group in enumerate(optimizer.param_groups)
        for number, weight in enumerate(group["params"])
    ]
    rest = dict(saved["state"])
    filled: dict[torch.Tensor, dict[str, torch.Tensor]] = {}
    for index, place in enumerate(places):
        if rest.get(index):
            weight = place[1]
            if not _paged_in(optimizer.state[weight]):
                optimizer.init_state(*place)
            filled[weight] = {}
            rest[index] = _fill(_paged_in(optimizer.state[weight]), rest[index], filled[weight])
    orders = {weight: list(optimizer.state[weight]) for weight in filled}
    yield {**saved, "state": rest}
    for weight, tensors in filled.items():
        # The keys get their first order, which the script's own checkpoints show.
        loaded = optimizer.state[weight] | tensors
        optimizer.state[weight] = {key: loaded[key] for key in orders[weight] if key in loaded} | loaded


def _paged_in(entry: Mapping[str, Any]) -> dict[str, torch.Tensor]:
    return {key: value for key, value in entry.items() if getattr(value, "is_paged", False)}


def _fill(
    paged: Mapping[str, torch.Tensor], saved: Mapping[str, Any], filled: dict[str, torch.Tensor]
) -> dict[str, Any]:
    """Copies a weight's saved tensors into the paged ones, adds these to ``filled``, and returns the other values."""
    rest = {}
    for key, value in saved.items():
        if can_take(paged.get(key), value):
            load_parts(paged[key], {"": value})
            filled[key] = paged[key]
        else:
            # Newer releases keep the tensors in an inner dict.
            rest[key] = _fill(paged, value, filled) if isinstance(value, dict) else value
    return rest
