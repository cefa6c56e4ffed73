"""A function gets its ``call`` argument without the wrapper, too."""

from __future__ import annotations

import signal

import pytest

import seamark
from seamark._worker.stops.interrupt import DEFAULT_SIGNAL


@seamark.unwrapped
def train(steps: int, call: seamark.CallWrapper) -> tuple[int | None, int, int]:
    with call.atomic():
        for _ in range(steps):
            call.ping()
    assert not call.is_given_up
    return call.state.active_rank, call.state.active_world_size, call.iteration


def test_the_call_has_the_rank_of_the_launcher(monkeypatch: pytest.MonkeyPatch) -> None:
    for name in ("RANK", "WORLD_SIZE"):
        monkeypatch.delenv(name, raising=False)
    assert train(2) == (0, 1, 0)
    monkeypatch.setenv("RANK", "3")
    monkeypatch.setenv("WORLD_SIZE", "4")
    assert train(2) == (3, 4, 0)


def test_the_signal_handler_is_removed_after_the_function_raises() -> None:
    with pytest.raises(TypeError):
        train("no number")  # type: ignore[arg-type]
    assert signal.getsignal(DEFAULT_SIGNAL) is signal.SIG_DFL
