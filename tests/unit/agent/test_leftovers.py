"""Finding the living workers and keepers, and ending processes."""

from __future__ import annotations

import os
import signal
import subprocess
from pathlib import Path

import pytest

from seamark._worker.activity.progress import Identity, ProgressPage, create
from seamarkd.agent.host.leftovers import LivingKeeper, LivingWorker, group_by_worker, keeper_of
from seamarkd.agent.host.processes import end_processes
from seamarkd.agent.keeper.base.processes import start_time
from seamarkd.agent.keeper.base.records import write_identity
from seamarkd.agent.rules.state import ProcessId

AGENT_ADDRESS = "ipc:///run/user/1/seamark/agent"


def test_page_and_mark_say_to_which_worker_a_process_belongs() -> None:
    running = Identity(AGENT_ADDRESS, "job", "job/0", "a", 10, 100, 1)
    ended = Identity(AGENT_ADDRESS, "job", "job/1", "b", 20, 200, 2)
    gone = Identity(AGENT_ADDRESS, "job", "job/2", "c", 30, 300, 3)
    elsewhere = Identity(AGENT_ADDRESS + "2", "job", "job/0", "d", 40, 400, 4)
    unmarked = Identity(AGENT_ADDRESS, "job", "job/3", "e", 50, 500, 5)
    marked = {
        ProcessId(10, 100): 1,
        ProcessId(11, 101): 1,
        ProcessId(12, 102): 1,
        ProcessId(21, 201): 2,
        ProcessId(41, 401): 4,
        ProcessId(60, 600): 6,
    }
    living = [ProcessId(10, 100), ProcessId(40, 400), ProcessId(50, 500)]
    assert group_by_worker(AGENT_ADDRESS, [running, ended, gone, elsewhere, unmarked, running], marked, living) == [
        LivingWorker("job", "job/0", "a", ProcessId(10, 100), (ProcessId(11, 101), ProcessId(12, 102))),
        LivingWorker("job", "job/1", "b", ProcessId(), (ProcessId(21, 201),)),
        LivingWorker("job", "job/3", "e", ProcessId(50, 500)),
    ]


KEEPER = ["/usr/bin/python3", "/site/seamarkd/agent/keeper/__main__.py", "--socket", "/run/x/keeper-1a", "--job", "job"]


@pytest.mark.parametrize(
    ("command", "socket"),
    [
        (KEEPER, "/run/x/keeper-1a"),
        ([*KEEPER, "--linger", "5.0", ""], "/run/x/keeper-1a"),
        ([*KEEPER[:3], "/run/xy/keeper-1a", *KEEPER[4:]], None),
        ([*KEEPER[:3], "/run/x/y/keeper-1a", *KEEPER[4:]], None),
        (KEEPER[:4], None),
        (["vim", *KEEPER[2:]], None),
        (["seamark-spare"], None),
        ([], None),
    ],
)
def test_a_keeper_is_found_by_its_command_line(command: list[str], socket: str | None) -> None:
    found = keeper_of(command, Path("/run/x"), ProcessId(7, 8))
    assert found == (LivingKeeper("job", socket, ProcessId(7, 8)) if socket else None)


def test_a_page_identifies_its_worker() -> None:
    fd = create()
    page = ProgressPage(fd)
    assert page.identity is None
    names = (AGENT_ADDRESS, "jöb \udcff", "jöb/0", "a1")
    write_identity(fd, names, 10, 100, 1 << 62)
    assert page.identity == (*names, 10, 100, 1 << 62)
    assert not page.attached, "its worker has not signed it yet"
    write_identity(fd, ("x" * 3_000, "", "", ""), 0, 0, 0)
    assert page.identity == (*names, 10, 100, 1 << 62), "too long names change nothing"
    page.close()
    os.close(fd)


def test_exactly_the_named_processes_are_ended() -> None:
    processes = [subprocess.Popen(["sleep", "60"]) for _ in range(3)]
    try:
        first, second, third = (ProcessId(child.pid, start_time(child.pid)) for child in processes)
        ended = ProcessId(first.pid, first.start_time - 1)
        assert (
            end_processes([first, second, second, third._replace(start_time=third.start_time + 1), ended], 10.0) == []
        )
        assert [child.wait(10.0) for child in processes[:2]] == [-signal.SIGKILL] * 2
        assert processes[2].poll() is None, "its start time is another one"
        assert end_processes([first], 10.0) == [], "it had ended before"
    finally:
        for process in processes:
            process.kill()
            process.wait()


def test_a_process_that_does_not_end_is_returned_after_the_timeout(monkeypatch: pytest.MonkeyPatch) -> None:
    """It may belong to another user."""

    def refuse(_pidfd: int, _signum: int) -> None:
        raise PermissionError

    monkeypatch.setattr("seamarkd.agent.host.processes.pidfd_send_signal", refuse)
    before = len(os.listdir("/proc/self/fd"))
    with subprocess.Popen(["sleep", "60"]) as process:
        process_id = ProcessId(process.pid, start_time(process.pid))
        assert end_processes([process_id], 0.05) == [process_id]
        process.kill()
    assert len(os.listdir("/proc/self/fd")) == before
