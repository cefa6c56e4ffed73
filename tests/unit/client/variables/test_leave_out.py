"""Variables that ``SEAMARK_LEAVE_OUT`` names stay as the setup made them."""

from __future__ import annotations

import types

import pytest
import torch
from torch import nn

from seamark._auto.adapters.attributes import AttributeState, Holder
from seamark._base.job_settings import LEAVE_OUT
from seamark._state.schema import metadata
from seamark._state.variables import leave_out
from seamark._worker.errors.suspects import SUSPECTS
from support.variables import fresh_process, load, stored, variables_of

pytestmark = pytest.mark.usefixtures(fresh_process.__name__)


def make():
    return types.SimpleNamespace(
        seen=[], seen_twice=0, table={"a": 0, "b": 0}, sums=torch.zeros(2), net=nn.Linear(1, 1)
    )


def change(root) -> None:
    root.seen.append(torch.ones(3, requires_grad=True))
    root.seen_twice, root.table["a"], root.table["b"], root.net.scale = 2, 1, 1, 5
    root.sums += 1
    root.late = types.SimpleNamespace(cache=torch.ones(4), count=7)


NAMES = ["root.late.cache", "root.net.scale", "root.seen", "root.sums", "root.table['a']"]


@pytest.mark.parametrize(("when_saving", "when_loading"), [(True, True), (True, False), (False, True)])
def test_named_variables_stay_as_the_setup_made_them(monkeypatch, caplog, when_saving, when_loading) -> None:
    first, second = make(), make()
    monkeypatch.setenv(LEAVE_OUT.name, ", ".join(NAMES) if when_saving else "")
    saving = variables_of(first)
    change(first)
    state = stored(saving.packed(tuple))
    assert bool(metadata(state)["variables"]["tensors"]) != when_saving

    monkeypatch.setenv(LEAVE_OUT.name, ",".join(NAMES) if when_loading else "")
    loading = load(second, state)
    assert (second.seen, second.seen_twice, second.table) == ([], 2, {"a": 0, "b": 1})
    assert (vars(second.late), second.sums.tolist(), hasattr(second.net, "scale")) == ({"count": 7}, [0, 0], False)
    assert list(SUSPECTS.lost) == NAMES
    assert sorted(loading.restored_names) == ["root.late", "root.seen_twice", "root.table['b']"]
    assert loading.not_restored(state) == []
    assert not [record for record in caplog.records if record.levelname == "WARNING"]


def test_a_name_that_matches_nothing_is_said_once(monkeypatch, caplog) -> None:
    monkeypatch.setenv(LEAVE_OUT.name, "root.see,root.table,root.net.weight")
    saving = variables_of(root := make(), root.net.parameters())
    saving.packed(tuple)
    saving.packed(tuple)
    (record,) = caplog.records
    assert "names root.see, root.net.weight, but" in record.message


def test_attributes_of_a_trainer_are_left_out(monkeypatch) -> None:
    first, second = (types.SimpleNamespace(history=[], calls=0) for _ in range(2))
    saving = AttributeState({"Logger": Holder(first)}, [])
    first.history, first.calls = [1], 1
    state = saving.state_dict()

    monkeypatch.setenv(LEAVE_OUT.name, "Logger.history")
    loading = AttributeState({"Logger": Holder(second)}, [])
    loading.load_state_dict(state)
    assert (second.history, second.calls, SUSPECTS.lost) == ([], 1, ("Logger.history",))
    second.history.append(2)
    assert "Logger.history" not in loading.state_dict()
    assert leave_out.left_out().used == {"Logger.history"}
