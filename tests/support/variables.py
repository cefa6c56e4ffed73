"""Saves and restores the variables of one object, as two processes would."""

from __future__ import annotations

from collections.abc import Iterable

import pytest
import torch

from seamark._state.encoding import pack, unpack
from seamark._state.known_losses import forget_losses, forget_obstacles
from seamark._state.variables import leave_out
from seamark._state.variables.baseline import Baseline
from seamark._state.variables.scopes import Scopes
from seamark._state.variables.variables import Variables
from seamark._worker.connection.notices import tell_user
from seamark._worker.errors.suspects import SUSPECTS


@pytest.fixture
def fresh_process(monkeypatch) -> None:
    """Forgets what earlier tests have told the user, lost or left out."""
    tell_user.cache_clear()
    forget_losses()
    forget_obstacles()
    leave_out._parsed.cache_clear()
    monkeypatch.setattr(SUSPECTS, "lost", ())
    monkeypatch.setattr(SUSPECTS, "possible", ())


def variables_of(root: object, weights: Iterable[torch.Tensor] = ()) -> Variables:
    found = Variables(Baseline(Scopes(has_loop=False), {"root": root}, lambda _: False))
    found.leave_to_state(weights, [])
    return found


def stored(state: dict) -> dict:
    skeleton, tensors = pack(state)
    return unpack(skeleton, lambda tensor: tensor.copy_(tensors.pop(0)))


def load(root: object, state: dict) -> Variables:
    loading = variables_of(root)
    loading.load(state, lambda: None, is_other_rank=False)
    return loading


def through_a_fault(make, change):
    """The object of a new process, which has got the changes of the first one."""
    first, second = make(), make()
    saving, loading = variables_of(first), variables_of(second)
    change(first)
    loading.load(stored(saving.packed(tuple)), lambda: None, is_other_rank=False)
    return second
