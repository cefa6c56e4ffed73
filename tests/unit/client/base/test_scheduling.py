"""Time slices and real-time priority: how they are set, inherited and restored, also where the kernel refuses."""

from __future__ import annotations

import os
import re
import subprocess
import sys
import threading

import pytest

from seamark._base import scheduling
from seamark._base.scheduling import be_prompt, go_first, prompt, unhurried

SHORT = 100_000


def slice_ns(thread_id: int | None = None) -> int:
    with open(f"/proc/self/task/{thread_id or threading.get_native_id()}/sched") as file:
        return next(int(line.split()[-1]) for line in file if line.startswith("se.slice"))


KERNEL = tuple(int(number) for number in re.findall(r"\d+", os.uname().release)[:2])
needs_slices = pytest.mark.skipif(
    not os.path.exists("/proc/self/sched") or KERNEL < (6, 12),
    reason="this kernel has no slices of a thread's own, or does not show them",
)


def on_a_thread(work: object) -> None:
    thread = threading.Thread(target=work)  # type: ignore[arg-type]
    thread.start()
    thread.join()


@needs_slices
def test_a_thread_inherits_the_short_time_slice_and_the_starter_restores_its_own() -> None:
    seen: list[int] = []
    usual = slice_ns()
    with prompt():
        on_a_thread(lambda: seen.append(slice_ns()))
    on_a_thread(lambda: seen.append(slice_ns()))
    assert seen == [SHORT, usual]
    assert slice_ns() == usual != SHORT


@needs_slices
def test_a_process_started_in_an_unhurried_block_has_the_default_time_slice() -> None:
    seen: list[int] = []
    usual = slice_ns()
    told = "print(next(line.split()[-1] for line in open('/proc/self/sched') if line.startswith('se.slice')))"

    def daemon() -> None:
        be_prompt()
        with unhurried():
            done = subprocess.run([sys.executable, "-c", told], capture_output=True, text=True, check=True)
        seen.extend((int(done.stdout), slice_ns()))

    on_a_thread(daemon)
    assert seen == [usual, SHORT]


@needs_slices
def test_a_short_time_slice_for_one_thread_alone_is_not_inherited() -> None:
    seen: list[int] = []
    usual = slice_ns()

    def feed() -> None:
        be_prompt(alone=True)
        on_a_thread(lambda: seen.append(slice_ns()))
        seen.append(slice_ns())

    on_a_thread(feed)
    assert seen == [usual, SHORT]


@needs_slices
def test_without_the_scheduling_system_calls_the_time_slice_is_unchanged(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(scheduling, "_GET", -1)
    usual = slice_ns()
    with prompt(), unhurried():
        be_prompt()
        assert slice_ns() == usual
    assert slice_ns() == usual


@pytest.mark.skipif(os.geteuid() != 0, reason="only root may go first")
def test_new_threads_inherit_the_real_time_priority() -> None:
    seen: list[int] = []

    def daemon() -> None:
        go_first()
        on_a_thread(lambda: seen.append(os.sched_getscheduler(0)))

    on_a_thread(daemon)
    assert seen == [os.SCHED_RR]
    assert os.sched_getscheduler(0) == os.SCHED_OTHER


def test_without_permission_for_real_time_priority_the_policy_is_unchanged(monkeypatch: pytest.MonkeyPatch) -> None:
    asked = []

    def refuse(_pid: int, policy: int, _parameters: object) -> None:
        asked.append(policy)
        raise PermissionError

    monkeypatch.setattr(os, "sched_setscheduler", refuse)
    before = os.sched_getscheduler(0)
    go_first()
    assert asked == [os.SCHED_RR]
    assert os.sched_getscheduler(0) == before
