"""Monitors and signals processes that keep running after their fork server was killed."""

from __future__ import annotations

import asyncio
import contextlib
import os
import signal
from collections.abc import Callable

from seamark._base.marks import mark_on, marked
from seamark._base.system_calls import pidfd_open, pidfd_send_signal
from seamark._worker.activity.progress import MEMFD_NAME, create
from seamarkd.agent.actions.keeper_answers import ProcessHandle, ProcessInfo
from seamarkd.agent.host.processes import exit_status, lives
from seamarkd.agent.keeper.base.processes import kill
from seamarkd.agent.rules.state import ProcessId

KILL_TIMEOUT = 10.0
"""Seconds to wait for a killed process. In uninterruptible sleep it does not end."""


class Orphan:
    """A running process without a fork server.

    Args:
        handle: its descriptors. The caller closes them after the exit.
        on_exited: called in the event loop with the exit status, as ``exit_status`` returns it.
    """

    def __init__(self, handle: ProcessHandle, on_exited: Callable[[int], None]) -> None:
        self.handle = handle
        self.ended = asyncio.Event()
        self._on_exited = on_exited
        self._loop = asyncio.get_running_loop()
        self._loop.add_reader(handle.pidfd, self._end)

    def signal(self, signum: int, *, group: bool) -> None:
        """Signals the process, or its whole process group."""
        with contextlib.suppress(ProcessLookupError):
            if group and not self.ended.is_set():
                os.killpg(self.handle.process.pid, signum)
            elif not group:
                pidfd_send_signal(self.handle.pidfd, signum)

    async def stop(self, grace: float) -> None:
        """Sends SIGTERM, and SIGKILL ``grace`` seconds later."""
        self.signal(signal.SIGTERM, group=False)
        self.signal(signal.SIGCONT, group=True)
        with contextlib.suppress(TimeoutError):
            await asyncio.wait_for(self.ended.wait(), grace)
        self._kill_all()
        with contextlib.suppress(TimeoutError):
            await asyncio.wait_for(self.ended.wait(), KILL_TIMEOUT)

    def close(self) -> None:
        """Stops monitoring the process."""
        if not self.ended.is_set():
            self._loop.remove_reader(self.handle.pidfd)

    def _end(self) -> None:
        self._loop.remove_reader(self.handle.pidfd)
        status = exit_status(self.handle.process.pid, self.handle.pidfd)
        if status != 0:
            # No keeper will end the processes that it left. After exit code 0 they may be meant to run on.
            with contextlib.suppress(PermissionError):
                self._kill_all()
        self.ended.set()
        self._on_exited(status)

    def _kill_all(self) -> None:
        """Kills the process and all processes that it has started, in any session."""
        self.signal(signal.SIGKILL, group=True)
        mark = self.handle.process.mark
        # Without a free descriptor, /proc can't be read. Then only the process group is killed.
        with contextlib.suppress(OSError):
            for pid in [pid for pid, found in marked().items() if found == mark]:
                kill(pid, signal.SIGKILL)


def open_process(slot: str, incarnation: str, process_id: ProcessId) -> ProcessHandle | None:
    """Opens the descriptors of a process that an earlier agent had; None if the process has ended."""
    if not process_id.pid:
        return None
    try:
        pidfd = pidfd_open(process_id.pid)
    except ProcessLookupError:
        return None
    if not lives(process_id):
        os.close(pidfd)
        return None
    process = ProcessInfo(
        slot=slot,
        incarnation=incarnation,
        kind="worker",
        pid=process_id.pid,
        start_time=process_id.start_time,
        forked=False,
        forked_at=-1.0,
        fork_seconds=0.0,
        why_exec=None,
        port=None,
        status=None,
        core=False,
        at=None,
        mark=mark_on(process_id.pid),
    )
    return ProcessHandle(process, pidfd, _open_page(process_id.pid))


def _open_page(pid: int) -> int:
    """The progress page of a process; an empty page if the process has closed its own."""
    with contextlib.suppress(FileNotFoundError, ProcessLookupError):
        for fd in os.listdir(f"/proc/{pid}/fd"):
            path = f"/proc/{pid}/fd/{fd}"
            with contextlib.suppress(FileNotFoundError, ProcessLookupError):
                if os.readlink(path).startswith(f"/memfd:{MEMFD_NAME} "):
                    return os.open(path, os.O_RDWR | os.O_CLOEXEC)
    return create()
