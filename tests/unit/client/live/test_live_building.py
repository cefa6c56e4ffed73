"""Objects that are built to load a state skip random initialization, unless something else depends on it."""

from __future__ import annotations

import copy
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from threading import Thread
from typing import Any

import pytest
import torch
import torch.distributed as dist
from torch import nn

from seamark._state import transfer
from seamark._state.training_state import TrainingState
from seamark.live.building import build_to_load

OUTSIDE: dict[str, Any] = {}
"""What a function keeps beside the objects that it returns."""


def layers() -> nn.Module:
    return nn.Sequential(nn.Embedding(9, 4, padding_idx=0), nn.Linear(4, 4), nn.BatchNorm1d(4))


def usual() -> dict[str, Any]:
    model = nn.TransformerEncoderLayer(8, 2, 16)
    nn.init.orthogonal_(model.linear2.weight)
    model.place = nn.Parameter(torch.randn(3, 8))
    average = torch.optim.swa_utils.AveragedModel(model)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.9)
    return {"model": model, "average": average, "optimizer": optimizer}


def tied() -> dict[str, Any]:
    model = layers().double()
    model[1].weight = nn.Parameter(model[0].weight[:4])
    return {"model": model}


def with_a_frozen_copy() -> dict[str, Any]:
    model = layers()
    OUTSIDE["x"] = copy.deepcopy(model)[1].weight
    return {"model": model}


def with_a_scale() -> dict[str, Any]:
    model = layers()
    OUTSIDE["x"] = model[1].weight.std() * 2
    return {"model": model}


def with_a_random_projection() -> dict[str, Any]:
    model = layers()
    OUTSIDE["x"] = torch.rand(3)
    return {"model": model}


def with_a_random_order() -> dict[str, Any]:
    model = layers()
    OUTSIDE["x"] = torch.tensor(torch.randperm(9).tolist())
    return {"model": model}


def with_a_copy_for_numpy() -> dict[str, Any]:
    model = layers()
    OUTSIDE["x"] = torch.tensor(model[1].weight.detach().numpy().copy())
    return {"model": model}


def with_a_decision() -> dict[str, Any]:
    model = layers()
    while bool(model[1].weight.max() > 0.45):
        nn.init.uniform_(model[1].weight, -0.5, 0.5)
    OUTSIDE["x"] = torch.tensor(model[1].weight.min().item())
    return {"model": model}


def counted(build: Callable[[], dict[str, Any]]) -> tuple[Callable[[], dict[str, Any]], list[int]]:
    calls: list[int] = []

    def called() -> dict[str, Any]:
        torch.manual_seed(7)
        calls.append(1)
        return build()

    return called, calls


@pytest.mark.parametrize("build", [usual, tied])
def test_a_model_that_will_be_loaded_is_built_once_and_gets_the_loaded_weights(
    build: Callable[[], dict[str, Any]],
) -> None:
    called, calls = counted(build)
    trained = TrainingState(called())
    made = build_to_load(called)
    assert len(calls) == 2, "one call for each state"
    made.load(trained.packed())
    for (name, _, parameter), (_, _, other) in zip(made._all_parameters(), trained._all_parameters(), strict=True):
        assert torch.equal(parameter, other), name


@pytest.mark.parametrize(
    "build",
    [
        with_a_frozen_copy,
        with_a_scale,
        with_a_random_projection,
        with_a_random_order,
        with_a_copy_for_numpy,
        with_a_decision,
    ],
)
def test_a_model_is_built_again_if_other_values_depend_on_its_initial_weights(
    build: Callable[[], dict[str, Any]],
) -> None:
    called, calls = counted(build)
    called()
    expected = OUTSIDE["x"].clone()
    build_to_load(called)
    assert len(calls) == 3, "the second call draws the weights"
    assert torch.equal(OUTSIDE["x"], expected)


def test_an_error_of_the_build_function_is_raised_unchanged() -> None:
    with pytest.raises(KeyError, match="no such file"):
        build_to_load(lambda: {}["no such file"])


@pytest.fixture
def ranks(monkeypatch: pytest.MonkeyPatch) -> None:
    """Two ranks of a Gloo group in this process: rank 0 is a thread, and rank 1 is the test."""
    store = dist.HashStore()
    with ThreadPoolExecutor() as pool:
        groups = list(pool.map(lambda rank: dist.ProcessGroupGloo(store, rank, 2), range(2)))
    monkeypatch.setattr(transfer, "host_group", lambda: None)
    monkeypatch.setattr(transfer, "connect", lambda peers: None)
    monkeypatch.setattr(dist, "isend", lambda tensor, to, group: groups[0].send([tensor], to, 0))
    monkeypatch.setattr(dist, "irecv", lambda tensor, source, group: groups[1].recv([tensor], source, 0))
    monkeypatch.setattr(dist, "send", lambda *arguments, group: dist.isend(*arguments, group).wait())
    monkeypatch.setattr(dist, "recv", lambda *arguments, group: dist.irecv(*arguments, group).wait())


def test_parameters_are_read_into_their_own_memory(ranks: None) -> None:
    trained, new = TrainingState(usual()), TrainingState(usual())
    sender = Thread(target=lambda: transfer.send_state(trained.packed(), 1))
    sender.start()
    memory = new.memory()
    memory["model"]["place"] = memory["model"]["place"].T  # not contiguous: read elsewhere, and copied
    state = transfer.Receiver(0, memory).state()
    sender.join()
    own = [key for key, tensor in state["model"].items() if tensor.data_ptr() == memory["model"][key].data_ptr()]
    assert own == [key for key in memory["model"] if key != "place"]
    new.load(state)
    for (name, _, parameter), (_, _, other) in zip(new._all_parameters(), trained._all_parameters(), strict=True):
        assert torch.equal(parameter, other), name
