"""The start of each epoch keeps the script's history of results, with little work for each row."""

from __future__ import annotations

import tracemalloc

import numpy as np
import pytest
import torch

from seamark._state.encoding import from_bytes, to_bytes
from seamark._state.variables.writer import VariableWriter
from support.call_counts import count_calls
from support.variables import fresh_process, variables_of

pytestmark = pytest.mark.usefixtures(fresh_process.__name__)

ROWS = {
    "float": float,
    "dict": lambda number: {"epoch": number, "loss": number / 7, 3: None},
    "tuple": lambda number: (number, "loss"),
    "tensor": lambda number: torch.tensor(number / 7, dtype=torch.float16),
    "NumPy number": np.float32,
}


def history_of(row: str, count: int):
    saving = variables_of(root := {"history": []})
    root["history"] += map(ROWS[row], range(count))
    root["best"] = root["history"][3]
    return saving, root


@pytest.mark.parametrize("count", [5, 100, 300])
@pytest.mark.parametrize("row", ROWS)
def test_the_start_of_an_epoch_restores_a_history(row: str, count: int) -> None:
    saving, root = history_of(row, count)
    with torch.autocast("cpu", torch.bfloat16):
        small = to_bytes(saving.small())
    expected = repr(root)
    root["history"].append(ROWS[row](count))
    variables_of(found := {"history": []}).go_back(from_bytes(small), saving.packed(tuple))
    assert repr(found) == expected
    assert row in ("float", "NumPy number") or found["best"] is found["history"][3]


@pytest.mark.parametrize(("row", "most"), [("float", 0), ("dict", 20), ("tensor", 20), ("NumPy number", 0)])
def test_a_further_row_takes_few_calls(row: str, most: int) -> None:
    def calls(count: int) -> int:
        saving, _ = history_of(row, count)
        saving.small()
        return count_calls(lambda: to_bytes(saving.small()))

    assert (calls(200) - calls(100)) // 100 <= most


def test_stacking_a_few_scalars_takes_little_memory() -> None:
    saving, _ = history_of("tensor", 300)
    saving.small()
    tracemalloc.start()
    saving.small()
    _, peak = tracemalloc.get_traced_memory()
    tracemalloc.stop()
    assert peak < 1 << 20


def test_the_shortcut_for_rows_changes_no_snapshot(monkeypatch) -> None:
    old = {"rate": 0.1}
    saving = variables_of(root := {"old": old})
    shared = [1, "two", b"3"]
    root["rows"] = [old, shared, shared, {}, (), [], {"a": shared}, {"__spec__": None}, {(1, 2): 3}, [0.5] * 300]
    quick = to_bytes(saving.packed(tuple))
    monkeypatch.setattr(VariableWriter, "_node_of_row", lambda *_: None)
    assert to_bytes(saving.packed(tuple)) == quick
