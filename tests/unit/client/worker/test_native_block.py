"""A process that sleeps without a sign of life is distinguished from one that computes or answers."""

from __future__ import annotations

import functools
import os
import threading
import time
from collections.abc import Iterator
from types import SimpleNamespace

import pytest

from seamark._worker.hangs import native_block
from seamark._worker.hangs.native_block import NativeBlock
from seamark._worker.hangs.thread_times import name_gloo_threads, thread_times
from support.standalone import wait_for


@pytest.fixture
def clock(monkeypatch: pytest.MonkeyPatch) -> list[float]:
    now = [100.0]
    monkeypatch.setattr(native_block, "time", SimpleNamespace(monotonic=lambda: now[0]))
    return now


@pytest.fixture
def sleeper() -> Iterator[int]:
    end = threading.Event()
    thread = threading.Thread(target=end.wait)
    thread.start()
    assert thread.native_id is not None
    yield thread.native_id
    end.set()
    thread.join()


def test_a_sleeping_thread_counts_as_idle_until_it_answers_a_signal(
    clock: list[float], sleeper: int, monkeypatch
) -> None:
    # Threads and child processes of earlier tests may still work. Another test covers the work of other threads.
    monkeypatch.setattr(native_block, "thread_times", lambda *_: ({}, False))
    block = NativeBlock(sleeper)

    def is_idle_for_ten_checks() -> bool:
        clock[0] += 0.1
        return block.lasted(0) >= 1.0

    # A thread that is still starting looks asleep while it waits for the GIL, and then runs once more.
    wait_for("the thread to count as idle", is_idle_for_ten_checks)
    assert block.lasted(1) == 0.0, "it answered a signal"
    clock[0] += 1.0
    block.restart()
    assert block.lasted(1) == 0.0


def test_a_running_thread_does_not_count_as_idle(clock: list[float]) -> None:
    block = NativeBlock(threading.get_native_id())
    for _ in range(5):
        clock[0] += 1.0
        assert block.lasted(0) == 0.0


def test_a_sleeping_thread_does_not_count_as_idle_while_another_thread_computes(
    clock: list[float], sleeper: int
) -> None:
    end = threading.Event()

    def work() -> None:
        while not end.is_set():
            sum(range(1_000))

    worker = threading.Thread(target=work)
    worker.start()
    worked = functools.partial(time.clock_gettime, time.pthread_getcpuclockid(worker.ident))
    try:
        block = NativeBlock(sleeper)
        for _ in range(5):
            until = worked() + 0.05
            wait_for("the worker to compute", lambda until=until: worked() > until)
            clock[0] += 1.0
            assert block.lasted(0) == 0.0
    finally:
        end.set()
        worker.join()


def test_of_the_threads_of_a_gloo_group_only_the_polling_one_does_not_count(request) -> None:
    def not_counted():
        name_gloo_threads()
        return set(map(int, os.listdir("/proc/self/task"))) - before - thread_times(os.getpid())[0].keys()

    before = set(map(int, os.listdir("/proc/self/task")))
    request.getfixturevalue("call")
    assert len(wait_for("the name of Gloo's thread", not_counted)) == 1
