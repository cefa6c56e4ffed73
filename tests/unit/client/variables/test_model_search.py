"""Models and optimizers are in a baseline whatever their size, also beyond the limits of the walk."""

from __future__ import annotations

import collections
import types

import pytest
import torch
from torch import nn

from seamark._state.schema import metadata
from seamark._state.variables import baseline, model_search
from seamark._state.variables.baseline import Baseline
from seamark._state.variables.model_search import ModelSearch
from seamark._worker.errors.suspects import SUSPECTS
from support.variables import fresh_process, load, stored, variables_of

pytestmark = pytest.mark.usefixtures(fresh_process.__name__)


@pytest.fixture(autouse=True)
def low_limits(monkeypatch) -> None:
    monkeypatch.setattr(baseline, "MOST_OBJECTS", 300)
    monkeypatch.setattr(baseline, "MOST_TENSORS", 280)
    monkeypatch.setattr(model_search, "MOST_TRIES", 50)


class Trainer:
    def __init__(self, **attributes) -> None:
        vars(self).update(attributes)


class OfLibrary(Trainer):
    __module__ = "some_library"


class Samples(torch.utils.data.Dataset):
    def __init__(self, teacher=None) -> None:
        self.rows, self.helpers = nest(), {"teachers": [teacher]}


def nest() -> list:
    return [[[number] for number in range(30)] for _ in range(30)]


def deep(thing: object) -> object:
    for _ in range(2 * baseline.DEEPEST):
        thing = Trainer(inner=thing)
    return thing


def closure_of(thing: object):
    return lambda: thing


PLACES = {
    "after a nest": lambda thing: {"data": nest(), "parts": [[[[thing]]]]},
    "after a data set": lambda thing: [Samples(), Trainer(parts=Trainer(inner=[[{"it": thing}]]))],
    "in a data set": lambda thing: [nest(), [[Samples(thing)]]],
    "at the end of a long list": lambda thing: [*([number] for number in range(5_000)), Trainer(it=thing)],
    "in a long deque": lambda thing: collections.deque([*range(5_000), thing]),
    "in a long dict": lambda thing: {(number,): number for number in range(5_000)} | {("it",): thing},
    "far away": deep,
    "in a library": lambda thing: OfLibrary(data=nest(), parts=[[[[thing]]]]),
    "in a closure": lambda thing: [nest(), [[[closure_of(thing)]]]],
    "behind another model": lambda thing: deep(with_attribute(nn.Identity(), [nest(), deep(thing)])),
}


def with_attribute(module: nn.Module, value: object) -> nn.Module:
    module.value = value
    return module


def missing(found: Baseline, things) -> list:
    """Returns those of ``things`` that another process could not find by their paths."""
    return [thing for thing in things if not (node := found.node_of(thing)) or found.resolve(node.path) is not node]


@pytest.mark.parametrize("place", PLACES)
def test_a_model_and_its_optimizer_are_found_beyond_each_limit(place: str) -> None:
    model = nn.Sequential(nn.Linear(1, 1), nn.BatchNorm1d(1))
    optimizer = torch.optim.SGD(model.parameters())
    schedule = torch.optim.lr_scheduler.StepLR(optimizer, 1)
    found = variables_of(PLACES[place]((model, optimizer, schedule))).baseline
    assert missing(found, [optimizer, schedule, *model.modules(), *model.parameters(), *model.buffers()]) == []


@pytest.mark.parametrize("place", PLACES)
def test_an_attribute_of_such_a_model_is_restored(place: str) -> None:
    first, second = nn.Dropout(0.1), nn.Dropout(0.1)
    saving = variables_of(PLACES[place](first))
    first.p = 0.3
    load(PLACES[place](second), stored(saving.packed(tuple)))
    assert second.p == 0.3


def test_a_large_model_leaves_the_limits_to_the_other_variables() -> None:
    model = nn.ModuleList(nn.BatchNorm1d(1) for _ in range(400))
    counts = [0]
    found = variables_of([model, [[[[[[[counts]]]]]]]]).baseline
    assert missing(found, [*model.modules(), *model.parameters(), *model.buffers()]) == []
    assert found.node_of(counts).holders
    assert SUSPECTS.possible == ()


@pytest.mark.parametrize("make", [lambda: nn.Parameter(torch.ones(1)), lambda: torch.ones(1, requires_grad=True)])
def test_of_many_groups_and_weights_only_the_changed_setting_is_saved(make) -> None:
    weights = [make() for _ in range(800)]
    optimizer = torch.optim.SGD([{"params": weights[:400]}, *({"params": weight} for weight in weights[400:])], lr=1)
    saving = variables_of({"optimizer": optimizer, "clipped": weights}, weights)
    with torch.no_grad():
        torch._foreach_add_(weights, 1)
    optimizer.param_groups[-1]["lr"] = 0.5
    saved = metadata(saving.packed(tuple))["variables"]
    assert [change[2:4] for change in saved["changes"]] == [(["lr"], [0.5])]
    assert saved["data"] == []


def test_each_of_many_clients_has_its_model_and_its_counter() -> None:
    def make():
        return [Trainer(rounds=0, parts={"model": nn.Linear(1, 1)}) for _ in range(400)]

    clients = make()
    saving = variables_of(clients)
    assert missing(saving.baseline, [client.parts["model"].weight for client in clients]) == []
    clients[333].rounds = 2
    clients.reverse()
    restored = make()
    load(restored, stored(saving.packed(tuple)))
    assert [index for index, client in enumerate(restored) if client.rounds] == [66]


TEACHER = nn.Linear(1, 1)


class Distiller:
    def targets(self, inputs):
        return TEACHER(inputs)


def test_a_model_is_found_that_only_the_code_of_a_distant_object_names() -> None:
    assert missing(variables_of(deep(Distiller())).baseline, [TEACHER.weight]) == []


def chain(length: int) -> object:
    link = None
    for _ in range(length):
        link = types.SimpleNamespace(following=link)
    return link


@pytest.mark.parametrize(
    "make",
    [
        lambda size: [{"tokens": [1, 2], "label": Trainer(text="a")} for _ in range(size)],
        lambda size: {str(number): [number] for number in range(size)},
        lambda size: [[[[1] for _ in range(size // 50)] for _ in range(20)] for _ in range(20)],
        chain,
    ],
)
def test_the_search_reads_no_more_of_a_larger_data_set(make) -> None:
    def visits(size: int) -> int:
        visited: list[object] = []
        ModelSearch(lambda _: False, lambda _: False, visited.append).look_below(make(size), ())
        return len(visited)

    assert visits(1_000) == visits(10_000) < 200


def test_a_restore_lists_the_unchanged_containers_once_for_all_layers(monkeypatch) -> None:
    first, second = (nn.ModuleList(nn.Dropout() for _ in range(100)) for _ in range(2))
    saving, loading = variables_of(first), variables_of(second)
    for layer in first:
        layer.p = 0.2
    state, listings, list_members = stored(saving.packed(tuple)), [], Baseline._list_quiet_members
    monkeypatch.setattr(Baseline, "_list_quiet_members", lambda self: listings.append(list_members(self)))
    loading.load(state, lambda: None, is_other_rank=False)
    assert loading.not_restored(state) == []
    assert ({layer.p for layer in second}, len(listings)) == ({0.2}, 1)
