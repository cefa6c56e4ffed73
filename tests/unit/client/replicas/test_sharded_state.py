"""Sharded tensors in the state of a replica group: what is sent, and what the other group makes of it."""

from __future__ import annotations

from typing import Any

import pytest
import torch
from torch import nn

from seamark._replicas.sharded_state import with_meshes, without_meshes
from seamark._state.encoding import pack, unpack


def sent(state: Any) -> Any:
    """What arrives at the other replica group."""
    skeleton, tensors = pack(without_meshes(state))
    remaining = iter(tensors)
    return unpack(skeleton, lambda tensor: tensor.copy_(next(remaining)))


def test_a_sharded_model_and_its_optimizer_arrive_sharded(mesh: Any) -> None:
    from torch.distributed.tensor import DTensor, Partial, Replicate, Shard, distribute_tensor

    weight = distribute_tensor(torch.arange(6.0).view(3, 2), mesh, [Shard(0)])
    partial = DTensor.from_local(torch.ones(2), mesh, [Partial()])
    state = {
        "model": {"weight": weight, "bias": distribute_tensor(torch.ones(3), mesh, [Replicate()])},
        "optimizer": {"state": {0: {"step": torch.tensor(4.0), "exp_avg": weight * 2}}, "param_groups": [{"lr": 0.1}]},
        "others": (partial, "text"),
    }
    found = with_meshes(sent(state), lambda: state)
    assert isinstance(found["model"]["weight"], DTensor)
    assert found["model"]["weight"].placements == (Shard(0),)
    assert found["model"]["bias"].placements == (Replicate(),)
    assert found["others"][0].placements == (Partial(),)
    assert torch.equal(found["optimizer"]["state"][0]["exp_avg"].full_tensor(), weight.full_tensor() * 2)
    assert found["optimizer"]["param_groups"] == [{"lr": 0.1}]


def test_a_state_that_is_sharded_in_another_way_is_refused(mesh: Any) -> None:
    from torch.distributed.tensor import Shard, distribute_tensor

    state = {"weight": distribute_tensor(torch.ones(2), mesh, [Shard(0)])}
    received = sent(state)
    with pytest.raises(ValueError, match="over a mesh shard=1, and this one has no sharded tensor: shard the model"):
        with_meshes(received, dict)
    received["weight"]["placements"] = [["exec", "x"]]
    with pytest.raises(ValueError, match="unknown placement, 'exec'"):
        with_meshes(received, lambda: state)


def test_a_state_without_sharded_tensors_stays_the_same_object() -> None:
    import torch.distributed.tensor  # noqa: F401 - from now on, a state may have some

    state = {"model": nn.Linear(2, 2).state_dict(), "list": [1, (2, "three")]}
    assert without_meshes(state) is state
    assert with_meshes(state, dict) is state
    assert state["model"]._metadata
