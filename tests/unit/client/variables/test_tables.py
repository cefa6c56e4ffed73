"""The tables of pandas in a snapshot."""

from __future__ import annotations

import types

import numpy as np
import pytest

from seamark._worker.errors.suspects import SUSPECTS
from support.variables import fresh_process, load, stored, variables_of

pd = pytest.importorskip("pandas")
pytestmark = pytest.mark.usefixtures(fresh_process.__name__)


def grown():
    table = pd.DataFrame(columns=["loss"])
    table.index.name = "epoch"
    for epoch in range(3):
        table.loc[epoch, "loss"] = 1 / (epoch + 1)
    return table


TABLES = {
    "empty": pd.DataFrame,
    "grown": grown,
    "mixed": lambda: pd.DataFrame({"step": [1, 2], "loss": np.float32([0.1, np.nan]), "phase": ["warm", None]}),
    "dates": lambda: pd.DataFrame({"at": pd.to_datetime(["2020-01-02", "2020-01-03"])}, index=["a", "b"]),
    "equal labels": lambda: pd.DataFrame([[1, 2], [3, 4]], index=[0, 0], columns=["a", "a"]),
    "levels": lambda: pd.DataFrame({"epoch": [0, 0], "part": ["a", "b"], "loss": [1.0, 2.0]}).set_index(
        ["epoch", "part"]
    ),
    "series": lambda: pd.Series([0.5, 0.25], index=[3, 7], name="loss"),
}


def assert_same(found, expected) -> None:
    check = pd.testing.assert_series_equal if expected.ndim == 1 else pd.testing.assert_frame_equal
    check(found, expected, check_exact=True)


@pytest.mark.parametrize("name", TABLES)
def test_a_table_that_the_loop_has_made_comes_back(name) -> None:
    first, second = types.SimpleNamespace(), types.SimpleNamespace()
    saving = variables_of(first)
    first.table = TABLES[name]()
    state = stored(saving.packed(tuple))
    assert load(second, state).not_restored(state) == []
    assert_same(second.table, first.table)
    assert not SUSPECTS.lost


def test_a_table_of_the_setup_keeps_its_new_rows_through_two_failures() -> None:
    first, second, third = (types.SimpleNamespace(table=grown()) for _ in range(3))
    saving, alias = variables_of(first), third.table
    first.table.loc[3] = [0.25]
    loading = load(second, stored(saving.packed(tuple)))
    load(third, stored(loading.packed(tuple)))
    assert_same(alias, first.table)
    assert not SUSPECTS.lost


def test_a_table_with_categories_is_named_as_lost() -> None:
    first = types.SimpleNamespace()
    saving = variables_of(first)
    first.table = pd.Series(["a", "b"], dtype="category")
    load(types.SimpleNamespace(), stored(saving.packed(tuple)))
    assert "root.table" in str(SUSPECTS.lost)
