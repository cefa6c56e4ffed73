"""Processes of this host, as /proc shows them, and signals to them."""

from __future__ import annotations

import contextlib
import ctypes
import os
from collections.abc import Iterable, Sequence
from typing import NamedTuple

_STAT_BYTES = 4_096
# include/linux/sched.h
_PF_EXITING = 0x4
_PF_FORKNOEXEC = 0x40
_SIGKILL_PENDING = 1 << (9 - 1)


def stat_fields(pid: int, *, thread: int = 0) -> list[bytes]:
    """The fields of /proc/PID/stat (or of a thread) from the third on: index 0 is field 3 of proc_pid_stat(5)."""
    # os.open and one os.read are faster than open(). The report of a death waits for this.
    fd = os.open(f"/proc/{pid}/task/{thread}/stat" if thread else f"/proc/{pid}/stat", os.O_RDONLY | os.O_CLOEXEC)
    try:
        return os.read(fd, _STAT_BYTES).rpartition(b")")[2].split()
    finally:
        os.close(fd)


def start_time(pid: int) -> int:
    """Return a process's start time in clock ticks since boot. With the PID, it identifies the process uniquely."""
    return int(stat_fields(pid)[19])


def is_dying(pid: int) -> bool:
    """Whether the process is gone, exits or was killed, and so starts no other process from now on."""
    try:
        if int(stat_fields(pid)[6]) & _PF_EXITING:
            return True
        with open(f"/proc/{pid}/status", "rb") as status:
            masks = [line.split()[1] for line in status if line.startswith((b"SigPnd:", b"ShdPnd:"))]
    except (FileNotFoundError, ProcessLookupError):
        return True
    return any(int(mask, 16) & _SIGKILL_PENDING for mask in masks)


def is_fork(pid: int) -> bool:
    """Whether a process still runs the program of the one that has forked it."""
    with contextlib.suppress(OSError):
        return bool(int(stat_fields(pid)[6]) & _PF_FORKNOEXEC)
    return False


def command_of(pid: int) -> list[str]:
    """The command line of a process. It is empty if the process exits or is gone."""
    with contextlib.suppress(OSError), open(f"/proc/{pid}/cmdline", "rb") as file:
        return os.fsdecode(file.read()).split("\0")
    return []


def parent_of(pid: int) -> int:
    """The PID of a process's parent; 0 if the process is gone."""
    with contextlib.suppress(OSError):
        return int(stat_fields(pid)[1])
    return 0


def is_resource_tracker(command: Sequence[str]) -> bool:
    """Whether a command is multiprocessing's resource tracker, which cleans up /dev/shm after its users exit."""
    return any("from multiprocessing.resource_tracker import main" in word for word in command)


def ignores(pid: int, number: int) -> bool:
    """Whether the process ignores a signal. False if it is gone."""
    with contextlib.suppress(OSError):
        return bool(int(stat_fields(pid)[30]) >> (number - 1) & 1)
    return False


def show_command_line(argv: Sequence[str]) -> None:
    """Make ps, top and nvidia-smi show this command for the calling process, cut to the space that is there."""
    begin, end = map(int, stat_fields(os.getpid())[45:47])
    if 0 < begin < end:
        line = b"\0".join(map(os.fsencode, argv))
        ctypes.memmove(begin, line[: end - begin - 1].ljust(end - begin, b"\0"), end - begin)


def descendants(root: int) -> dict[int, int]:
    """Every live process below `root`: pid → process group."""
    parents: dict[int, tuple[int, int]] = {}
    for name in os.listdir("/proc"):
        if name.isdecimal():
            with contextlib.suppress(FileNotFoundError, ProcessLookupError):
                state, parent, group = stat_fields(int(name))[:3]
                if state not in (b"Z", b"X"):
                    parents[int(name)] = int(parent), int(group)
    found: dict[int, int] = {}
    level = {root}
    while level:
        children = {pid: group for pid, (parent, group) in parents.items() if parent in level}
        found |= children
        level = set(children)
    return found


class ReservedDescriptor:
    """A descriptor kept open, so that `descendants` also works when the process may open no more files."""

    def __init__(self) -> None:
        self._fd: int | None = None
        self._open()

    def descendants(self, root: int) -> dict[int, int]:
        self.close()
        try:
            return descendants(root)
        finally:
            self._open()

    def close(self) -> None:
        if self._fd is not None:
            os.close(self._fd)
            self._fd = None

    def _open(self) -> None:
        # If it fails, the next call tries again.
        with contextlib.suppress(OSError):
            self._fd = os.open("/proc", os.O_RDONLY | os.O_CLOEXEC)


class Signal(NamedTuple):
    """A signal to a process, or to a whole process group."""

    target: int
    number: int
    group: bool = False


def send_signals(signals: Iterable[Signal]) -> None:
    for target, number, group in signals:
        # A process that now runs as another user can't be signalled. It is reported as one that can't be killed.
        with contextlib.suppress(PermissionError):
            if group:
                kill_group(target, number)
            else:
                kill(target, number)


def kill(pid: int, number: int) -> bool:
    """Send a signal. Returns whether the process existed."""
    try:
        os.kill(pid, number)
    except ProcessLookupError:
        return False
    return True


def kill_group(leader: int, number: int) -> bool:
    """Sends a signal to a process group and returns whether the target existed.

    A newly forked process that does not lead a group yet is signalled alone.
    """
    try:
        os.killpg(leader, number)
    except ProcessLookupError:
        return kill(leader, number)
    return True


def lives(pid: int) -> bool:
    """Whether any thread of the process still runs."""
    with contextlib.suppress(FileNotFoundError, ProcessLookupError):
        fields = stat_fields(pid)
        # If only the main thread has ended, the state is that of a zombie, but the process has other threads.
        return fields[0] not in (b"Z", b"X") or int(fields[17]) > 1
    return False


def descriptors(pid: int) -> dict[str, str]:
    """Map each open file descriptor of a process to its target in /proc."""
    found = {}
    with contextlib.suppress(OSError):
        for fd in os.listdir(f"/proc/{pid}/fd"):
            with contextlib.suppress(OSError):
                found[fd] = os.readlink(f"/proc/{pid}/fd/{fd}")
    return found
