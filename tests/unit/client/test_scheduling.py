"""Slices of time: asked for, inherited, given back; and nothing where the kernel knows none."""

from __future__ import annotations

import os
import re
import subprocess
import sys
import threading

import pytest

from seamark import scheduling
from seamark.scheduling import be_prompt, go_first, prompt, unhurried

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
def test_what_is_started_has_the_slice_of_its_starter_and_the_starter_gets_its_own_back() -> None:
    seen: list[int] = []
    usual = slice_ns()
    with prompt():
        on_a_thread(lambda: seen.append(slice_ns()))
    on_a_thread(lambda: seen.append(slice_ns()))
    assert seen == [SHORT, usual]
    assert slice_ns() == usual != SHORT


@needs_slices
def test_a_process_that_a_prompt_thread_starts_unhurriedly_is_as_any_other() -> None:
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
def test_what_a_thread_starts_that_is_prompt_alone_is_as_any_other() -> None:
    seen: list[int] = []
    usual = slice_ns()

    def feed() -> None:
        be_prompt(alone=True)
        on_a_thread(lambda: seen.append(slice_ns()))
        seen.append(slice_ns())

    on_a_thread(feed)
    assert seen == [usual, SHORT]


def test_a_machine_without_these_calls_is_left_as_it_is(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(scheduling, "_GET", -1)
    with prompt(), unhurried():
        be_prompt()


@pytest.mark.skipif(os.geteuid() != 0, reason="only root may go first")
def test_what_is_started_by_who_goes_first_goes_first_as_well() -> None:
    seen: list[int] = []

    def daemon() -> None:
        go_first()
        on_a_thread(lambda: seen.append(os.sched_getscheduler(0)))

    on_a_thread(daemon)
    assert seen == [os.SCHED_RR]
    assert os.sched_getscheduler(0) == os.SCHED_OTHER


def test_who_may_not_go_first_goes_on_as_before(monkeypatch: pytest.MonkeyPatch) -> None:
    def refuse(*_: object) -> None:
        raise PermissionError

    monkeypatch.setattr(os, "sched_setscheduler", refuse)
    go_first()
