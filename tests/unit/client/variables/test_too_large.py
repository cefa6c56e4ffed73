"""A value that is too large is serialized once, and is saved again when it has shrunk."""

from __future__ import annotations

import collections
import dataclasses
import tracemalloc
import types
import weakref

import pytest
import torch

from seamark._state.variables import too_large, variables
from seamark._state.variables.writer import Budget, VariableWriter
from seamark._worker.errors.suspects import SUSPECTS
from support.variables import fresh_process, load, stored, variables_of

pytestmark = pytest.mark.usefixtures(fresh_process.__name__)

ROWS = 1_500


@dataclasses.dataclass
class Row:
    step: int
    scores: list


class Rows(list):
    pass


def row(step: int) -> dict:
    return {"step": step, "scores": [0.5, 0.25]}


# How each history is made, gets an entry, and is emptied.
HISTORIES = {
    "list": (list, lambda rows, n: rows.append(row(n)), list.clear),
    "subclass": (Rows, lambda rows, n: rows.append(Row(n, [0.5])), list.clear),
    "dict": (dict, lambda rows, n: rows.update({n: row(n)}), dict.clear),
    "deque": (collections.deque, lambda rows, n: rows.append(row(n)), collections.deque.clear),
    "window": (lambda: collections.deque(maxlen=ROWS), lambda rows, n: rows.append(row(n)), collections.deque.clear),
    "attribute": (
        lambda: types.SimpleNamespace(rows=[]),
        lambda log, n: log.rows.append(row(n)),
        lambda log: log.rows.clear(),
    ),
    "columns": (
        lambda: {"train": [], "test": []},
        lambda columns, n: columns["test"].append(row(n)),
        lambda columns: columns.update(train=list(range(2 * ROWS)), test=[]),
    ),
    "rows that shrink": (list, lambda rows, n: rows.append(row(n)), lambda rows: list(map(dict.clear, rows))),
}


@pytest.fixture(autouse=True)
def small_snapshots(monkeypatch) -> None:
    monkeypatch.setattr(variables, "WHOLE", Budget(2_500, float("inf")))


@pytest.fixture
def written(monkeypatch) -> list[type]:
    """The class of each value that has been serialized."""
    found, value = [], VariableWriter.value
    monkeypatch.setattr(VariableWriter, "value", lambda self, thing: found.append(type(thing)) or value(self, thing))
    return found


def with_history(kind: str, *, is_old: bool):
    make, add, _ = HISTORIES[kind]
    saving = variables_of(root := {"history": make()} if is_old else {})
    root.setdefault("history", make())
    for number in range(ROWS):
        add(root["history"], number)
    return saving, root


@pytest.mark.parametrize("is_old", [False, True])
@pytest.mark.parametrize("kind", HISTORIES)
def test_later_epochs_and_snapshots_do_not_serialize_a_history_again(kind: str, is_old: bool, written) -> None:
    saving, root = with_history(kind, is_old=is_old)
    saving.small()
    saving.packed(tuple)
    assert len(written) > ROWS
    written.clear()
    for number in range(ROWS, ROWS + 10):
        HISTORIES[kind][1](root["history"], number)
        saving.small()
        state = saving.packed(tuple)
    assert written == []
    load({"history": HISTORIES[kind][0]()} if is_old else {}, stored(state))
    assert [name.startswith("root['history']") for name in SUSPECTS.lost] == [True]


@pytest.mark.parametrize("is_old", [False, True])
@pytest.mark.parametrize("kind", HISTORIES)
def test_a_history_that_has_shrunk_is_saved_at_once(kind: str, is_old: bool) -> None:
    make, _, shrink = HISTORIES[kind]
    saving, root = with_history(kind, is_old=is_old)
    saving.small()
    saving.packed(tuple)
    shrink(root["history"])
    at_epoch, at_snapshot = ({"history": make()} if is_old else {} for _ in range(2))
    variables_of(at_epoch).go_back(saving.small(), {})
    load(at_snapshot, stored(saving.packed(tuple)))
    assert at_epoch == at_snapshot == root


def test_a_history_that_is_too_large_for_an_epoch_is_still_in_snapshots() -> None:
    saving = variables_of(root := {})
    root["history"] = list(range(22_000))
    saving.small()
    load(found := {}, stored(saving.packed(tuple)))
    assert found == root


def test_an_item_that_has_shrunk_deep_in_a_long_list_is_noticed_later() -> None:
    saving = variables_of(root := {})
    root["history"] = [[] for _ in range(500)]
    root["history"][300].extend(range(50_000))
    saving.packed(tuple)
    root["history"][300].clear()
    for _ in range(too_large.MOST_SKIPS):
        saving.packed(tuple)
    load(found := {}, stored(saving.packed(tuple)))
    assert found == root


def test_a_variable_may_refer_to_a_list_that_is_too_large() -> None:
    def make():
        return {"current": [], "other": list(range(60_000))}

    saving = variables_of(root := make())
    root["current"].extend(range(50_000))
    saving.packed(tuple)
    root["current"] = root["other"]
    load(found := make(), stored(saving.packed(tuple)))
    assert found["current"] is found["other"]


@pytest.mark.parametrize("kind", [list, Rows, collections.deque, set, dict.fromkeys])
def test_a_long_container_is_not_copied(kind) -> None:
    saving = variables_of(root := {})
    root["losses"] = kind(range(200_000))
    tracemalloc.start()
    saving.small()
    _, peak = tracemalloc.get_traced_memory()
    tracemalloc.stop()
    assert peak < 200_000


def test_what_was_too_large_is_not_kept_alive() -> None:
    saving = variables_of(root := {})
    root["outputs"] = [torch.zeros(100_000) for _ in range(4)]
    saving.small()
    first = weakref.ref(root.pop("outputs")[0])
    assert first() is None
