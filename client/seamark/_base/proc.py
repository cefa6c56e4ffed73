"""Reads what psutil does not offer of /proc/PID/stat: the state of a thread, the kernel's flags, and raw ticks."""

from __future__ import annotations

import contextlib
from pathlib import Path


def stat_fields(path: str | Path) -> list[str]:
    """The fields of a ``stat`` file after the name: index 0 is the state, which is field 3 in proc_pid_stat(5)."""
    # The name may have spaces and parentheses, and the kernel may have cut it in the middle of a character.
    with open(path, "rb") as file:
        return file.read().rpartition(b")")[2].decode().split()


def parent_pid(pid: int) -> int:
    """The pid of a process's parent; 0 if the process is gone."""
    with contextlib.suppress(OSError):
        return int(stat_fields(f"/proc/{pid}/stat")[1])
    return 0


def catches(pid: int, number: int) -> bool:
    """Whether a process has a handler for a signal; False if the process is gone."""
    with contextlib.suppress(OSError):
        return bool(int(stat_fields(f"/proc/{pid}/stat")[31]) >> (number - 1) & 1)
    return False
