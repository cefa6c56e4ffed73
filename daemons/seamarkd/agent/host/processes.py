"""Checks, kills and reads the exit status of processes that are not children of this process."""

from __future__ import annotations

import asyncio
import contextlib
import fcntl
import os
import select
import signal
import struct
import time
from collections.abc import Iterable

from seamark._base.system_calls import pidfd_open, pidfd_send_signal
from seamarkd.agent.keeper.base.processes import start_time, stat_fields
from seamarkd.agent.rules.state import ProcessId
from seamarkd.common.worker_exits import UNKNOWN_STATUS

# include/uapi/linux/pidfd.h. Linux 6.13 has this request, and Linux 6.15 keeps the exit status of a reaped process.
_PIDFD_GET_INFO = 3 << 30 | 64 << 16 | 0xFF << 8 | 11
_PIDFD_INFO_EXIT = 1 << 3
_INFO_BYTES = 64
_EXIT_CODE_AT = 60


def lives(process: ProcessId) -> bool:
    """Whether the process still exists. The start time is compared to guard against PID reuse."""
    try:
        return start_time(process.pid) == process.start_time
    except (FileNotFoundError, ProcessLookupError):
        return False


async def ends_within(pidfd: int, timeout: float) -> bool:
    """Whether a process ends within ``timeout`` seconds."""
    ended = asyncio.Event()
    loop = asyncio.get_running_loop()
    loop.add_reader(pidfd, ended.set)
    try:
        await asyncio.wait_for(ended.wait(), timeout)
    except TimeoutError:
        return False
    finally:
        loop.remove_reader(pidfd)
    return True


def end_processes(processes: Iterable[ProcessId], timeout: float, signum: int = signal.SIGKILL) -> list[ProcessId]:
    """Signals exactly these processes, and waits until they have ended.

    Returns:
        the processes that live after ``timeout`` seconds: in uninterruptible sleep, or of another user.
    """
    left: dict[int, ProcessId] = {}
    unreachable = []
    poll = select.poll()
    with contextlib.ExitStack() as pidfds:
        for process in set(processes):
            try:
                pidfd = pidfd_open(process.pid)
            except ProcessLookupError:
                continue
            except OSError:
                unreachable.append(process)
                continue
            pidfds.callback(os.close, pidfd)
            # Checked after the pidfd was opened: from then on the pidfd can't stand for a later process of this number.
            if lives(process):
                left[pidfd] = process
                poll.register(pidfd, select.POLLIN)
                with contextlib.suppress(ProcessLookupError, PermissionError):
                    pidfd_send_signal(pidfd, signum)
        deadline = time.monotonic() + timeout
        while left and (ended := poll.poll(max(0.0, deadline - time.monotonic()) * 1_000)):
            for pidfd, _ in ended:
                poll.unregister(pidfd)
                del left[pidfd]
        return sorted([*left.values(), *unreachable])


def exit_status(pid: int, pidfd: int) -> int:
    """The exit code of a process that has ended, or minus the number of the signal that ended it.

    It is ``UNKNOWN_STATUS`` if the process was reaped and the kernel keeps no status (Linux < 6.15).
    """
    # If the process is reaped after the first look, the second one finds nothing, and the pidfd has the status.
    for look in (_of_pidfd, _of_zombie, _of_pidfd):
        status = look(pid, pidfd)
        if status is not None:
            return os.waitstatus_to_exitcode(status)
    return UNKNOWN_STATUS


def _of_pidfd(_pid: int, pidfd: int) -> int | None:
    info = bytearray(_INFO_BYTES)
    struct.pack_into("Q", info, 0, _PIDFD_INFO_EXIT)
    try:
        fcntl.ioctl(pidfd, _PIDFD_GET_INFO, info)
    except OSError:
        return None
    (known,) = struct.unpack_from("Q", info, 0)
    (status,) = struct.unpack_from("i", info, _EXIT_CODE_AT)
    return int(status) if known & _PIDFD_INFO_EXIT else None


def _of_zombie(pid: int, _pidfd: int) -> int | None:
    """Reads a zombie's wait status from field 52 of proc_pid_stat(5). Its PID is not reused until it is reaped."""
    try:
        fields = stat_fields(pid)
    except (FileNotFoundError, ProcessLookupError):
        return None
    return int(fields[49]) if fields[0] in (b"Z", b"X") else None
