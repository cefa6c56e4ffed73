"""The counts of rejected messages, and the time of the last one."""

from __future__ import annotations

from types import SimpleNamespace

import pytest

from seamarkd.runtime import rejections
from seamarkd.runtime.rejections import Tally, ages, counts


def test_each_count_records_when_it_last_rose(monkeypatch: pytest.MonkeyPatch) -> None:
    clock = 10.0
    monkeypatch.setattr(rejections, "time", SimpleNamespace(monotonic=lambda: clock))
    first, second = Tally(), Tally()
    first["header"] += 1
    clock = 12.0
    first["size"] += 1
    second["header"] += 2
    assert counts([first, second]) == {"header": 3, "size": 1}
    assert ages(15.0, [first, second]) == {"header": 3.0, "size": 3.0}
    assert ages(15.0, [first]) == {"header": 5.0, "size": 3.0}
