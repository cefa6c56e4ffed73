"""What an exit status means."""

from __future__ import annotations

import os
import signal
import subprocess
import sys

import pytest

from seamark._base.system_calls import pidfd_open, pidfd_wait
from seamarkd.agent.host.processes import exit_status, lives
from seamarkd.agent.keeper.base.processes import start_time
from seamarkd.agent.rules.state import ProcessId
from seamarkd.common.worker_exits import NOT_STARTED, UNKNOWN_STATUS, exception_in, exit_cause


@pytest.mark.parametrize(
    ("status", "kind", "text"),
    [
        (3, "exit", "exited with code 3"),
        (-9, "signal", "killed by SIGKILL"),
        (-35, "signal", "killed by signal 35"),
        (UNKNOWN_STATUS, "exit", "exit status unknown: its fork server was killed first"),
        (NOT_STARTED, "exit", "could not be started"),
    ],
)
def test_an_exit_status_gives_the_kind_and_text_of_the_cause(status: int, kind: str, text: str) -> None:
    cause = exit_cause(status)
    assert (cause.kind, cause.text) == (kind, text)


TRACEBACK = ["Traceback (most recent call last):", '  File "train.py", line 3, in <module>', "    load()"]


@pytest.mark.parametrize(
    ("log", "exception"),
    [
        ([*TRACEBACK, "KeyError: 'label'"], "KeyError: 'label'"),
        ([*TRACEBACK, "KeyError: 'label'", "[W] the process group was not destroyed"], "KeyError: 'label'"),
        (
            [f"[rank3]: {line}" for line in (*TRACEBACK, "torch.OutOfMemoryError: 2 GiB")],
            "torch.OutOfMemoryError: 2 GiB",
        ),
        (
            [*TRACEBACK, "KeyError: 1", "", "During handling of the above exception:", "", *TRACEBACK, "ValueError"],
            "ValueError",
        ),
        (
            ['  File "train.py", line 1', "    x = ", "        ^", "SyntaxError: invalid syntax"],
            "SyntaxError: invalid syntax",
        ),
        ([*TRACEBACK, "KeyError: 1", "Exception ignored in: <function f>", *TRACEBACK, "OSError: 2"], "KeyError: 1"),
        (["Error: no data"], ""),
        ([], ""),
    ],
)
def test_the_exception_that_ended_a_process_is_found_in_its_log(log: list[str], exception: str) -> None:
    assert exception_in(log) == exception
    assert exit_cause(1, log).text == f"exited with code 1{exception and ': '}{exception}"
    assert exit_cause(3, log).text == "exited with code 3", "Python ends with 1 after an exception"


def test_a_lack_of_memory_is_named() -> None:
    assert exit_cause(-9, oom_kill=True).text == "killed by SIGKILL, because its host had no memory left"


@pytest.mark.parametrize(
    ("ends", "status"), [("import sys; sys.exit(43)", 43), ("import os; os.kill(os.getpid(), 15)", -signal.SIGTERM)]
)
def test_the_exit_status_is_read_before_the_process_is_reaped(ends: str, status: int) -> None:
    process = subprocess.Popen([sys.executable, "-c", ends])
    pidfd = pidfd_open(process.pid)
    try:
        pidfd_wait(pidfd, os.WEXITED | os.WNOWAIT)
        assert exit_status(process.pid, pidfd) == status
        process.wait()
        # After that, only Linux >= 6.15 keeps the status.
        assert exit_status(process.pid, pidfd) in (status, UNKNOWN_STATUS)
    finally:
        os.close(pidfd)


def test_a_process_is_identified_by_its_start_time() -> None:
    with subprocess.Popen([sys.executable, "-c", "input()"], stdin=subprocess.PIPE) as process:
        process_id = ProcessId(process.pid, start_time(process.pid))
        assert lives(process_id)
        assert not lives(process_id._replace(start_time=process_id.start_time - 1))
    assert not lives(process_id)
