"""Which variables the frames of an exception point to."""

from __future__ import annotations

import pytest

from seamark._worker.errors.likely_variables import likely_variables


class Reader:
    def __init__(self) -> None:
        self.is_open, self.lines = True, 0

    def read(self, step: int) -> str:
        if not self.is_open:
            self.file = iter("abc")
        return next(self.file) * step


def failure() -> AttributeError:
    step, reader, history = 3, Reader(), []
    try:
        history.append(reader.read(step))
    except AttributeError as error:
        return error
    raise AssertionError


@pytest.mark.parametrize(
    ("restored", "suspects", "expected"),
    [
        (["history", "reader.is_open", "reader.file"], [], ["reader.file"]),
        (["history", "step", "reader.is_open", "reader.lines"], [], ["reader.is_open"]),
        (["reader.is_open"], ["reader.file", "logger"], ["reader.is_open", "reader.file"]),
        (["step", "history"], [], ["history"]),
        (["step", "reader.lines"], [], ["reader.lines"]),
        (["step"], [], ["step"]),
        ([f"history[{index}]" for index in range(9)], [], ["history"]),
        (["history['a,b']"], [], ["history"]),
        (["read", "best_loss"], ["logger"], []),
    ],
)
def test_the_nearest_names_are_likely(restored: list[str], suspects: list[str], expected: list[str]) -> None:
    assert likely_variables(failure(), restored, suspects) == expected
