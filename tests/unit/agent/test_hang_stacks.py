"""The stack of a process that can't report it itself: requested by a signal, or observed from outside."""

from __future__ import annotations

import ctypes
import os
import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager

import pytest

from seamark._worker.activity.progress import PROGRESS_FD, ProgressPage, create
from seamark._worker.hangs.stacks import STACKS_SIGNAL
from seamarkd.agent.actions.hang_stacks import Way, describe

PTRACE_ATTACH, PTRACE_DETACH = 16, 17
ANY_CHILD_THREAD = 0x40000000
WORKER = """
import faulthandler, os, re, signal, sys, threading, time
from seamark._worker.hangs.stacks import STACKS_SIGNAL, StacksOnSignal
from seamark._worker.activity.progress import ProgressPage

def heard(*_):
    os.write(1, b"heard\\n")

def hangs():
    print("ready", flush=True)
    re.match(r"(a+)+$", "a" * 64 + "b")

page = ProgressPage.from_env("i")
if "before" in sys.argv:
    signal.signal(STACKS_SIGNAL, heard)
if "dumps" in sys.argv:
    faulthandler.register(STACKS_SIGNAL, file=sys.stdout)
stacks = StacksOnSignal(page)
if "after" in sys.argv:
    signal.signal(STACKS_SIGNAL, heard)
    stacks.check()
if len(sys.argv) > 1:
    stacks.close()
if len(sys.argv) == 1:
    hangs()
print("ready", flush=True)
while True:  # In signal.pause(), Python would never run the handler of a signal that came just before.
    time.sleep(0.05)
"""


@contextmanager
def worker(*arguments: str) -> Iterator[tuple[subprocess.Popen[str], ProgressPage]]:
    fd = create()
    command = [sys.executable, "-c", WORKER, *arguments]
    env = {**os.environ, PROGRESS_FD: str(fd)}
    child = subprocess.Popen(command, env=env, pass_fds=[fd], stdout=subprocess.PIPE, text=True)
    page = ProgressPage(fd)
    os.close(fd)
    try:
        assert child.stdout is not None
        assert child.stdout.readline() == "ready\n"
        yield child, page
    finally:
        child.kill()
        child.communicate()
        page.close()


def test_native_code_that_keeps_the_interpreters_lock_is_found_in_the_users_code() -> None:
    with worker() as (child, page):
        way = Way(child.pid, *page.stacks, page.monitor)
        text, whereabouts = describe(way, 3, ["2 steps done"])
        assert "in hangs" in text
        assert whereabouts.rank == 3
        assert "holds the GIL" in whereabouts.seen
        assert whereabouts.seen.endswith("2 steps done")
        child.send_signal(signal.SIGSTOP)
        os.waitpid(child.pid, os.WUNTRACED)
        text, whereabouts = describe(way, 3, [])
        assert "in hangs" not in text
        assert whereabouts.seen.startswith("stopped by a signal")


def test_a_process_that_a_debugger_holds_is_left_alone() -> None:
    with worker() as (child, page):
        libc = ctypes.CDLL(None, use_errno=True)
        assert libc.ptrace(PTRACE_ATTACH, child.pid, None, None) == 0, os.strerror(ctypes.get_errno())
        os.waitpid(child.pid, ANY_CHILD_THREAD)
        text, whereabouts = describe(Way(child.pid, *page.stacks, page.monitor), 0, [])
        libc.ptrace(PTRACE_DETACH, child.pid, None, None)
        assert "in hangs" not in text
        assert whereabouts.seen.startswith("held by a debugger")


@pytest.mark.parametrize(("whose", "says"), [("before", "heard"), ("after", "heard"), ("dumps", "Current thread")])
def test_a_handler_of_the_script_for_the_stack_signal_is_kept(whose: str, says: str) -> None:
    with worker(whose) as (child, page):
        assert page.stacks == (0, 0)
        child.send_signal(STACKS_SIGNAL)
        assert child.stdout is not None
        assert child.stdout.readline().startswith(says)
