"""A planned snapshot has the bytes of one that is packed from scratch, whatever the script has changed."""

from __future__ import annotations

import weakref

import pytest
import torch
from torch import nn

from seamark._state.plan import SnapshotPlan, trained_tensors
from seamark._state.tracked_state import TrackedState
from seamark._storage.memory.packing import Packed


def doubled(optimizer, saved):
    return saved | {"state": {index: {"twice": 2 * entry["exp_avg"]} for index, entry in saved["state"].items()}}


CHANGES = {
    "a rate": (False, lambda model, optimizer, entry: optimizer.param_groups[0].update(lr=0.5)),
    "other memory": (False, lambda model, optimizer, entry: setattr(model.weight, "data", torch.ones(3, 3))),
    "another moment": (False, lambda model, optimizer, entry: entry.update(exp_avg=torch.rand(3, 3).T)),
    "another shape": (True, lambda model, optimizer, entry: entry["exp_avg"].resize_(9)),
    "another type": (True, lambda model, optimizer, entry: model.double()),
    "another order": (True, lambda model, optimizer, entry: entry.update(exp_avg=entry.pop("exp_avg"))),
    "a number": (True, lambda model, optimizer, entry: entry.update(step=7)),
    "a list": (True, lambda model, optimizer, entry: entry.update(history=[torch.ones(2)])),
    "a reset": (True, lambda model, optimizer, entry: optimizer.state.clear()),
    "a group": (True, lambda model, optimizer, entry: optimizer.add_param_group({"params": [model.bias]})),
    "a frozen weight": (True, lambda model, optimizer, entry: model.bias.requires_grad_(False)),
    "a hook": (True, lambda model, optimizer, entry: optimizer.register_state_dict_post_hook(doubled)),
}


@pytest.fixture
def trained():
    model = nn.Linear(3, 3)
    optimizer = torch.optim.Adam([model.weight])
    state, plan = TrackedState({"model": model, "optimizer": optimizer}, dict), SnapshotPlan()
    for _ in range(3):
        model(torch.randn(3)).sum().backward()
        optimizer.step()
        plan.capture(state.state)
    return model, optimizer, state, plan


@pytest.mark.parametrize("change", CHANGES)
def test_the_plan_follows_a_change(change, trained):
    model, optimizer, state, plan = trained
    needs_plan, make = CHANGES[change]
    make(model, optimizer, optimizer.state[model.weight])
    for _ in range(2):
        capture = plan.capture(state.state)
        assert Packed(state.for_snapshot(capture.entries)).fingerprints() == Packed(state.for_snapshot()).fingerprints()
        torch.testing.assert_close(capture.trained, trained_tensors(state.state), rtol=0, atol=0)
    assert plan.times_made == 1 + needs_plan


def test_it_keeps_no_tensor(trained):
    model, optimizer, _, _ = trained
    moment = weakref.ref(optimizer.state.pop(model.weight)["exp_avg"].untyped_storage())
    assert moment() is None
