"""Only a variable that will plausibly exhaust the memory is named."""

from __future__ import annotations

import collections
import itertools

import pytest
import torch

from seamark._auto.adapters.attributes import AttributeState, Holder
from seamark._auto.adapters.leaks import Kills
from seamark._state.schema import metadata
from seamark._state.variables import growth
from seamark._state.variables.growth import GROWTH, Growth, is_never_shortened
from support.variables import fresh_process, variables_of

pytestmark = pytest.mark.usefixtures(fresh_process.__name__)
MB = 1 << 20


@pytest.mark.parametrize(
    ("megabytes", "seconds", "is_unbounded", "warnings"),
    [
        (range(10, 200, 10), 10, True, 1),
        (range(1, 30), 1, True, 0),
        (range(100, 120), 3600, True, 0),
        ([100] * 20, 10, True, 0),
        ([40, 80, 120] * 5, 10, True, 0),
        ([*range(10, 500, 10), *[500] * 20], 10, False, 0),
        (range(500, 9000, 500), 10, False, 1),
    ],
    ids=["leak", "small", "slow", "constant", "cleared", "replay buffer", "too large a buffer"],
)
def test_a_variable_is_named_by_its_size_and_rate(caplog, megabytes, seconds, is_unbounded, warnings) -> None:
    sizes = Growth(itertools.count(0, seconds).__next__, lambda: 16_000 * MB)
    for size in megabytes:
        sizes.measure("logs['a']", size * MB, lambda: is_unbounded)
    assert caplog.text.count("""SEAMARK_LEAVE_OUT='logs['"'"'a'"'"']'""") == warnings
    assert bool(sizes.named) == bool(warnings and is_unbounded)


@pytest.mark.parametrize(
    ("body", "expected"),
    [
        ("kept.append(x)", True),
        ("kept = torch.cat([kept, x])", True),
        ("kept.append(x)\n    if len(kept) > 9: print(x)", True),
        ("kept.append(x); kept.pop(0)", False),
        ("kept.append(x); kept = kept[-9:]", False),
        ("kept.append(x); del kept[:-9]", False),
        ("if len(kept) < 9: kept.append(x)", False),
        ("kept = []\n    for y in x: kept.append(y)", False),
        ("add_to(kept, x)", False),
    ],
)
def test_the_source_code_says_whether_anything_limits_a_list(tmp_path, body: str, expected: bool) -> None:
    (script := tmp_path / "train.py").write_text(f"kept = []\nfor x in batches:\n    {body}\n")
    assert is_never_shortened([], "kept", [str(script)]) == expected
    assert not is_never_shortened(collections.deque(maxlen=9), "kept", [str(script)])


class Meter:
    def __init__(self) -> None:
        self.predictions, self.recent = [], []

    def add(self) -> None:
        self.predictions.append(torch.zeros(MB, dtype=torch.uint8))
        self.recent.append(torch.zeros(MB, dtype=torch.uint8))
        del self.recent[:-100]


def test_snapshots_measure_variables_and_the_attributes_of_trainers(monkeypatch) -> None:
    monkeypatch.setattr(growth, "LEAST_BYTES", MB)
    for name, empty in {"named": set(), "_told": set(), "_trends": {}, "_free": lambda: 1000 * MB}.items():
        monkeypatch.setattr(GROWTH, name, empty)
    saving, attributes = variables_of(meter := Meter()), AttributeState({"Meter": Holder(meter)}, [])
    for _ in range(4):
        meter.add()
        attributes.state_dict()
        state = saving.packed(tuple)
    assert metadata(state)["variables"]["growing"] == ["Meter.predictions", "root.predictions"]


def test_only_kills_of_one_job_that_gets_no_further_add_up() -> None:
    once = Kills().with_resume("a", 5)
    assert [once.with_resume(*again).total for again in (("a", 5), ("a", 3), ("a", 6), ("b", 5))] == [2, 2, 1, 1]
    twice = once.with_resume("a", 5)
    assert [once.is_trapped(5), twice.is_trapped(5), twice.is_trapped(6)] == [False, True, False]
