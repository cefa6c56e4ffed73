"""A state that was saved in some number of shards is divided into another number."""

from __future__ import annotations

from typing import Any

import pytest
import torch

from seamark._state.resharding import NewPart
from seamark._state.schema import OFFSETS, OPTIMIZED

WHOLE = {"weight": torch.arange(21.0).reshape(7, 3), "bias": torch.arange(2.0), "scale": torch.tensor(5.0)}
NAMES = [["model", key] for key in WHOLE]


def part(number: int, count: int, dimension: int = 0) -> dict[str, Any]:
    """What one of so many ranks saves. As with FSDP2, the last ones may have less or nothing."""
    tensors, offsets = {}, {}
    for key, tensor in WHOLE.items():
        offsets[key], tensors[key] = [0] * tensor.dim(), tensor
        if tensor.dim() > dimension:
            size = -(-tensor.shape[dimension] // count)
            begin = min(number * size, tensor.shape[dimension])
            offsets[key][dimension] = begin
            tensors[key] = tensor.narrow(dimension, begin, min(size, tensor.shape[dimension] - begin))
    entries = {index: {"step": torch.tensor(8.0), "average": tensors[key] * 2} for index, key in enumerate(WHOLE)}
    return {
        "model": tensors,
        "model" + OFFSETS: offsets,
        "model buffers": {"mean": torch.ones(2)},
        "optimizer": {"state": entries, "param_groups": [{"lr": 0.1, "params": [0, 1, 2]}]},
        "optimizer" + OPTIMIZED: NAMES,
        "schedule": {"last_epoch": 8},
    }


def values(state: dict[str, Any]) -> list[Any]:
    entries = state["optimizer"]["state"]
    return [
        *(state["model"][key].tolist() for key in WHOLE),
        *(entries[index]["average"].tolist() for index in range(3)),
        *(entries[index]["step"].item() for index in range(3)),
        state["model buffers"]["mean"].tolist(),
        state["optimizer"]["param_groups"],
        state["schedule"],
    ]


@pytest.mark.parametrize(("before", "after"), [(4, 3), (3, 4), (1, 5), (5, 1), (2, 9)])
def test_each_rank_gets_its_new_part(before: int, after: int) -> None:
    for number in range(after):
        for dimension in (0, 1):
            wanted = part(number, after, dimension)
            new = NewPart(wanted)
            for old in range(before):
                new.add(part(old, before))
            assert values(new.state()) == values(wanted)


def test_a_missing_part_raises_instead_of_leaving_uninitialized_memory() -> None:
    new = NewPart(part(0, 1))
    new.add(part(0, 2))
    with pytest.raises(RuntimeError, match=r"9 elements of model.weight are in no part"):
        new.state()


def test_a_part_without_offsets_is_named() -> None:
    saved = part(0, 2)
    del saved["model" + OFFSETS]
    with pytest.raises(RuntimeError, match=r"where its part of model.weight begins. Continue with as many shards"):
        NewPart(part(0, 3)).add(saved)
