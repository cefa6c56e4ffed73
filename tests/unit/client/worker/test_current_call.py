"""The call that a loop of ``seamark.track`` gets, and the timeouts that it has without the wrapper."""

from __future__ import annotations

import signal
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest

import seamark
from seamark._worker.calls import running_calls
from seamark._worker.calls.running_calls import current_call, watched
from seamark._worker.stops.interrupt import DEFAULT_SIGNAL


@pytest.fixture(autouse=True)
def new_process(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(running_calls, "_process", running_calls._Calls())


def test_without_an_agent_a_loop_starts_no_thread_and_takes_no_signal() -> None:
    before = set(threading.enumerate())
    call = current_call()
    with watched(call), watched(call), call.atomic():
        call.finished(1)
        assert set(threading.enumerate()) <= before
        assert signal.getsignal(DEFAULT_SIGNAL) is signal.SIG_DFL


def test_any_thread_can_make_the_call_of_the_process() -> None:
    with ThreadPoolExecutor() as pool:
        assert pool.submit(current_call).result() is current_call()


def test_a_running_function_has_its_own_call_and_places_rise_in_the_order_of_the_script() -> None:
    @seamark.unwrapped
    def train(call: seamark.CallWrapper) -> tuple[int, int]:
        assert current_call() is call
        return call.next_place()

    places = [current_call().next_place(), current_call().next_place(), train(), current_call().next_place()]
    assert places == sorted(set(places))


@pytest.mark.parametrize("variable", ["SEAMARK_GENERATION", "TORCHELASTIC_RESTART_COUNT"])
def test_restarts_of_all_processes_count(variable: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv(variable, "3")
    assert current_call().restarts == 3
