"""An emergency checkpoint: at the next ping after SIGTERM, once, and then the end."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
import threading
from collections.abc import Iterator
from contextlib import contextmanager

import pytest

import seamark
from seamark._worker.activity.progress import ProgressPage
from seamark._worker.stops import preemption


@pytest.fixture
def page() -> ProgressPage:
    return ProgressPage.from_env("i", {})


def attach(page: ProgressPage) -> list[str]:
    """As the wrapper does; returns what happens."""
    happened: list[str] = []

    @contextmanager
    def atomic() -> Iterator[None]:
        happened.append("atomic")
        try:
            yield
        finally:
            happened.append("not")

    preemption.attach(lambda action: setattr(page, "at_ping", action), atomic)
    return happened


def test_after_sigterm_the_next_ping_saves_and_exits_with_143(page: ProgressPage) -> None:
    happened = attach(page)
    seamark.on_preemption(lambda: happened.append("saved"))
    page.ping()
    os.kill(os.getpid(), signal.SIGTERM)
    assert happened == []
    with pytest.raises(SystemExit, match="143"):
        page.ping()
    assert happened == ["atomic", "saved"], "nothing may interrupt the way out, either"
    page.ping()
    assert page.pings == 3


def test_the_process_exits_although_the_emergency_checkpoint_fails(page: ProgressPage) -> None:
    attach(page)
    seamark.on_preemption(lambda: 1 / 0)
    os.kill(os.getpid(), signal.SIGTERM)
    with pytest.raises(SystemExit, match="143"):
        page.ping()


def test_a_sigterm_before_the_wrapper_starts_is_handled_at_the_first_ping(page: ProgressPage) -> None:
    seamark.on_preemption(lambda: None)
    os.kill(os.getpid(), signal.SIGTERM)
    attach(page)
    with pytest.raises(SystemExit):
        page.ping()


def test_a_sigterm_that_no_ping_will_handle_is_not_swallowed_silently(page: ProgressPage, caplog) -> None:
    seamark.on_preemption(lambda: None)
    os.kill(os.getpid(), signal.SIGTERM)
    assert "has to check seamark.preempted()" in caplog.text


def test_a_loop_can_poll_preempted_instead_of_registering_a_callback(page: ProgressPage) -> None:
    attach(page)
    assert not seamark.preempted()
    os.kill(os.getpid(), signal.SIGTERM)
    assert seamark.preempted()
    page.ping()


def test_a_thread_that_can_not_be_signalled_is_refused(page: ProgressPage) -> None:
    errors = []

    def register() -> None:
        try:
            seamark.on_preemption(lambda: None)
        except RuntimeError as error:
            errors.append(str(error))

    thread = threading.Thread(target=register)
    thread.start()
    thread.join()
    assert "main thread" in errors[0]


def test_a_handler_that_the_script_had_is_called_too(page: ProgressPage) -> None:
    seen = []
    signal.signal(signal.SIGTERM, lambda number, frame: seen.append(number))
    assert not seamark.preempted()
    os.kill(os.getpid(), signal.SIGTERM)
    assert (seen, seamark.preempted()) == ([signal.SIGTERM], True)


def test_a_callback_registered_after_the_signal_is_handled_at_the_next_ping(page: ProgressPage) -> None:
    attach(page)
    seamark.preempted()
    os.kill(os.getpid(), signal.SIGTERM)
    page.ping()
    seamark.on_preemption(lambda: None)
    with pytest.raises(SystemExit):
        page.ping()


def test_a_ping_of_another_thread_leaves_it_to_the_main_thread(page: ProgressPage) -> None:
    happened = attach(page)
    seamark.on_preemption(lambda: happened.append("saved"))
    os.kill(os.getpid(), signal.SIGTERM)
    thread = threading.Thread(target=page.ping)
    thread.start()
    thread.join()
    assert happened == []
    with pytest.raises(SystemExit):
        page.ping()


def test_a_child_can_be_terminated(page: ProgressPage) -> None:
    seamark.preempted()
    ready, begun = os.pipe()
    child = os.fork()
    if child == 0:
        os.write(begun, b"!")
        signal.pause()
        os._exit(0)
    os.read(ready, 1)
    os.close(ready)
    os.close(begun)
    os.kill(child, signal.SIGTERM)
    assert os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]) == -signal.SIGTERM


WRAPPED = """
import signal, sys, torch, seamark
from seamark._base.environment import WorkerEnvironment
from seamark.inprocess.restarter import Restarter
wrapper, worker = seamark.Wrapper(), WorkerEnvironment(sys.argv[1], "job", "job/0", "i", 1, "node", 0, 1)
with Restarter(worker, wrapper.components, wrapper.timeouts, None, wrapper.interrupt_signal) as restarter:
    seamark.on_preemption(lambda: print("saved"))
    signal.raise_signal(signal.SIGTERM)
    print("step")
    restarter._page.ping()
"""


def test_the_ping_of_a_wrapped_function_saves_after_sigterm(tmp_path_factory: pytest.TempPathFactory) -> None:
    command = [sys.executable, "-c", WRAPPED, f"ipc://{tmp_path_factory.mktemp('d')}/nobody"]
    environ = os.environ | {"RANK": "0", "WORLD_SIZE": "1"}
    done = subprocess.run(command, env=environ, stdout=subprocess.PIPE, text=True, check=False)
    assert (done.returncode, done.stdout.split()) == (143, ["step", "saved"])
