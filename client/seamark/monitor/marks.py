"""Marks a process so that all its descendants can be found and killed.

The mark is the value of a resource limit (RLIMIT_LOCKS) that Linux stores and inherits but does not enforce.
``keeper/base/marks.py`` does the same and says more. It runs in interpreters without this package, so the
common part is in both.
"""

from __future__ import annotations

import contextlib
import os
import resource
import secrets
import select
import signal

from seamark._base.system_calls import pidfd_open, pidfd_send_signal

RLIMIT_LOCKS = 10
BIT = 1 << 62


def new_mark() -> int:
    """A mark that no other process has."""
    return BIT | secrets.randbits(62)


def mark_this_process(mark: int) -> None:
    """Mark this process and all that it starts from now on.

    Raises:
        OSError, ValueError: an administrator has set the hard limit of file locks below the mark.
    """
    _, hard = resource.getrlimit(RLIMIT_LOCKS)
    resource.setrlimit(RLIMIT_LOCKS, (mark, hard))


def kill_marked(mark: int) -> list[int]:
    """Kill all processes with this mark.

    Returns:
        The process ids of those that had not ended yet.
    """
    found = []
    for name in os.listdir("/proc"):
        if name.isdecimal():
            with contextlib.suppress(OSError):
                if resource.prlimit(int(name), RLIMIT_LOCKS)[0] == mark and _kill(int(name)):
                    found.append(int(name))
    return found


def _kill(pid: int) -> bool:
    """Kill a process; True if it had not ended yet, also if it can't be killed because it changed its user."""
    pidfd = pidfd_open(pid)
    try:
        with contextlib.suppress(PermissionError):
            pidfd_send_signal(pidfd, signal.SIGKILL)
        # The descriptor is readable once all threads have ended. A process can be signalled until it is reaped.
        end = select.poll()
        end.register(pidfd, select.POLLIN)
        return not end.poll(0)
    finally:
        os.close(pidfd)
