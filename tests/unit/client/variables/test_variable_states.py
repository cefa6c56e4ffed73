"""What a snapshot has of a function's variables, and what a new process gets back."""

from __future__ import annotations

import argparse
import array
import collections
import contextlib
import copy
import dataclasses
import datetime
import enum
import math
import random
import sys
import types
import uuid
from pathlib import Path

import numpy as np
import pytest
import torch
from torch import nn

from seamark._base.exceptions import RestartAbort
from seamark._state.schema import LARGE_VARIABLES, metadata
from seamark._state.variables import liveness, variables
from seamark._worker.errors.suspects import SUSPECTS
from support.variables import fresh_process, stored, through_a_fault, variables_of

pytestmark = pytest.mark.usefixtures(fresh_process.__name__)


class Phase(enum.Enum):
    WARM = 1


@dataclasses.dataclass
class Record:
    loss: float
    seen: set


Pair = collections.namedtuple("Pair", "left right")
VALUES = [
    2**80, 1 + 2j, range(1, 9, 2), Path("a/b"), datetime.datetime(2020, 1, 2, 3), datetime.timedelta(seconds=1.5),
    Phase.WARM, torch.bfloat16, torch.Size([2, 3]), torch.device("cpu"), np.float32(0.1), {(1, 2): [3]},
    frozenset("ab"),
    collections.Counter("aab"), collections.OrderedDict(b=1, a=2), collections.deque([1, 2], maxlen=2), Pair(1, [2]),
    Record(0.5, {1}), argparse.Namespace(lr=0.1), types.SimpleNamespace(a=None), bytearray(b"ab"),
    array.array("d", [1.5]), {uuid.UUID(int=7): 1}, slice(1, None), [...], datetime.time(3),
    collections.ChainMap({1: 2}),
]  # fmt: skip


@pytest.mark.parametrize("value", VALUES, ids=lambda value: type(value).__name__)
def test_a_value_comes_back_with_its_class(value) -> None:
    found = through_a_fault(dict, lambda root: root.update(value=copy.deepcopy(value)))["value"]
    assert (type(found), found) == (type(value), value)


@pytest.mark.parametrize(
    "make",
    [lambda: random.Random(1), lambda: np.random.RandomState(1), lambda: np.random.Generator(np.random.Philox(1))],
)
@pytest.mark.parametrize("is_old", [False, True])
def test_a_generator_goes_on(make, is_old: bool) -> None:
    expected = make()
    found = through_a_fault(lambda: {"g": make()} if is_old else {}, lambda root: root.setdefault("g", make()).random())
    assert found["g"].random() == [expected.random(), expected.random()][1]


def test_shared_objects_stay_shared_and_a_layout_stays() -> None:
    def change(root):
        root["a"] = root["b"] = [root["old"], torch.rand(2, 3, 4, 5).to(memory_format=torch.channels_last)]
        root["a"].append(root["a"])
        root["counts"] = collections.defaultdict(list, x=[1])

    root = through_a_fault(lambda: {"old": [1]}, change)
    assert root["a"] is root["b"] is root["a"][2]
    assert root["a"][0] is root["old"]
    assert root["a"][1].is_contiguous(memory_format=torch.channels_last)
    assert root["counts"]["y"] == []


def test_what_has_not_changed_costs_nothing_and_is_left_to_the_new_process() -> None:
    def make():
        return {"id": random.random(), "rows": torch.rand(10**5), "pairs": [(n, "x") for n in range(10**5)], "step": 0}

    assert metadata(variables_of(make()).packed(tuple))["variables"] == {
        "changes": [],
        "data": [],
        "nodes": [],
        "tensors": {},
    }
    first, second = make(), make()
    saving, own = variables_of(first), second["id"]
    first["step"] = 3
    variables_of(second).load(saving.packed(tuple), lambda: None, is_other_rank=False)
    assert (second["id"], second["step"]) == (own, 3)


@pytest.mark.parametrize(
    "change",
    [
        lambda root: root["large"].data.add_(1),
        lambda root: root["array"].__setitem__(5, 1),
        lambda root: root["samples"][299].update(seen=1),
        lambda root: random.Random(0).shuffle(root["samples"]),
    ],
)
def test_a_change_that_no_version_shows_is_found(change) -> None:
    def make():
        return {"large": torch.zeros(10**5), "array": np.zeros(10**5), "samples": [{"n": n} for n in range(300)]}

    change(expected := make())
    found = through_a_fault(make, change)
    assert (found["samples"], found["large"].sum(), found["array"].sum()) == (
        expected["samples"], expected["large"].sum(), expected["array"].sum(),
    )  # fmt: skip


def test_a_view_of_the_data_is_never_written_to() -> None:
    def make():
        rows = torch.arange(4.0)
        return {"rows": rows, "batch": rows[:2]}

    root = through_a_fault(make, lambda root: root.update(batch=root["rows"][2:]))
    assert (root["rows"].tolist(), root["batch"].tolist()) == ([0, 1, 2, 3], [2, 3])


def test_large_tensors_are_not_gathered_from_all_ranks(monkeypatch) -> None:
    monkeypatch.setattr(variables, "GATHERED_BYTES", 100)
    saving = variables_of(root := {})
    root.update(small=torch.ones(2), large=torch.ones(200))
    assert [len(tensor) for tensor in saving.packed(tuple)[LARGE_VARIABLES].values()] == [200]
    assert through_a_fault(dict, lambda new: new.update(root))["large"].sum() == 200


def test_weights_without_a_place_end_the_job() -> None:
    saving = variables_of(root := {"parts": []})
    root["parts"].append(nn.Parameter(torch.ones(2)))
    with pytest.raises(RestartAbort) as raised:
        variables_of({}).load(saving.packed(tuple), lambda: None, is_other_rank=False)
    assert "the weights in root['parts'] can't be restored" in raised.value.reason


@pytest.mark.parametrize(
    "name", [("subprocess", "Popen"), ("os", "system"), ("this", "s"), ("tempfile", "_TemporaryFileCloser")]
)
def test_a_file_can_neither_call_nor_import_nor_make_what_it_likes(name: tuple[str, str]) -> None:
    saving = variables_of(root := {})
    root["harm"] = Record(0.0, set())
    state = stored(saving.packed(tuple))
    nodes = metadata(state)["variables"]["nodes"]
    nodes[0] = ("object", name, *nodes[0][2:])
    variables_of(new := {}).load(state, lambda: None, is_other_rank=False)
    assert (new, "this" in sys.modules) == ({}, False)
    assert SUSPECTS.lost == ("root['harm']",)


@pytest.mark.parametrize("function", [nn.functional.gelu, nn.functional.silu, torch.tanh, math.sqrt])
def test_a_mathematical_function_that_the_loop_has_chosen_is_restored(function) -> None:
    new = through_a_fault(lambda: {"act": torch.relu}, lambda old: old.update(act=function))
    assert (new, SUSPECTS.lost) == ({"act": function}, ())


@pytest.mark.parametrize("function", [torch.linalg.norm, torch.load, nn.init.normal_])
def test_a_function_of_a_library_that_the_loop_has_chosen_is_named_as_lost(function) -> None:
    new = through_a_fault(lambda: {"act": torch.relu, "n": 0}, lambda old: old.update(act=function, n=1))
    assert new == {"act": torch.relu, "n": 1}
    assert SUSPECTS.lost == ("root['act']",)


def test_what_a_library_has_set_with_a_function_at_its_first_use_stays_unset() -> None:
    def make():
        layer = nn.Dropout(0.5)
        layer.chosen = None
        return layer

    new = through_a_fault(make, lambda old: vars(old).update(chosen="tanh", function=torch.fft.fft, p=0.25))
    assert (new.chosen, hasattr(new, "function"), new.p) == (None, False, 0.25)


def test_a_variable_that_is_set_before_it_is_read_is_not_live() -> None:
    live = set()

    def items():
        caller = sys._getframe(1)
        live.update(liveness.live_names(caller.f_code, caller.f_lasti))
        yield 1

    def train(logits, total, best, fallback):
        for batch in items():
            with contextlib.nullcontext():
                logits, loss = batch + total, 1
            try:
                if logits:
                    best = loss
            except ValueError:
                print(fallback)
        return logits, best

    train(0, 0, 0, 0)
    assert live == {"total", "best", "fallback", "items"}
