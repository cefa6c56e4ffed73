"""Return values of a wrapped function, as the TCPStore keeps them for a replacement."""

from __future__ import annotations

import os
from collections import OrderedDict
from types import SimpleNamespace
from typing import Any

import pytest
from torch.distributed import HashStore

from seamark.inprocess import returned
from seamark.inprocess.state import EXPORTED

WORKER: Any = SimpleNamespace(generation=0, member="job/3")
LOOP: list[object] = []
LOOP.append(LOOP)


@pytest.fixture(autouse=True)
def place(monkeypatch: pytest.MonkeyPatch) -> None:
    for name in EXPORTED:
        monkeypatch.setenv(name, "2")


@pytest.mark.parametrize("value", [None, "", 1 / 3, (1, [True, b"x"], {2: {"a"}})])
def test_plain_data_comes_back_with_the_rank_that_had_it(value: object) -> None:
    returned.keep(store := HashStore(), WORKER, 1, 5, value)
    os.environ["RANK"] = "3"
    assert repr(returned.recall(store, WORKER, 1)) == repr(value)
    assert os.environ["RANK"] == "2"


@pytest.mark.parametrize("value", [[OrderedDict()], float("nan"), LOOP, pytest.param("x" * 70_000, id="long")])
def test_other_values_are_not_kept(value: object) -> None:
    returned.keep(store := HashStore(), WORKER, 1, 5, value)
    with pytest.raises(LookupError, match="plain data"):
        returned.recall(store, WORKER, 1)


def test_only_the_last_iteration_of_the_same_call_counts() -> None:
    returned.keep(store := HashStore(), WORKER, 1, 5, "interrupted")
    other: Any = SimpleNamespace(generation=0, member="job/0")
    returned.keep(store, other, 1, 6, "complete")
    assert returned.recall(store, WORKER, 1) is returned.ABSENT
    with pytest.raises(LookupError, match="lost"):
        returned.recall(store, WORKER, 0)
