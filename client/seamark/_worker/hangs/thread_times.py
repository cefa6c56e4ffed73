"""Reads from /proc how much CPU time a process's threads use, and whether any is waiting for disk I/O.

Time spent waiting for a CPU counts as work, because a computing thread may get little CPU time on a busy host.
"""

from __future__ import annotations

import contextlib
import os
from collections.abc import Collection, Iterable, Mapping

from seamark._torch.torch_threads import unnamed_threads

GLOO_THREAD = b"gloo_tcp_loop"
GLOO_WAIT = [b"0x40", b"0xa"]
"""The last arguments of ``epoll_wait`` in Gloo's polling thread: at most 64 events, and a timeout of 10 ms."""
POLLING = (GLOO_THREAD, b"pt_nccl", b"NCCL", b"cuda")
"""Name prefixes of threads that poll continuously, even when idle."""
TICK = 1.0 / os.sysconf("SC_CLK_TCK")


def thread_times(pid: int, without: Collection[int] = ()) -> tuple[dict[int, float], bool]:
    """Seconds of work by thread, and whether one waits for a disk; except threads with the ids in ``without``.

    Raises a FileNotFoundError or ProcessLookupError if the process has ended.
    """
    times, disk = {}, False
    for name in os.listdir(f"/proc/{pid}/task"):
        thread = int(name)
        if thread in without:
            continue
        try:
            head, _, tail = _read(f"/proc/{pid}/task/{thread}/stat").rpartition(b")")
        except (FileNotFoundError, ProcessLookupError):
            continue
        if head.partition(b"(")[2].startswith(POLLING):
            continue
        fields = tail.split()
        disk = disk or fields[0] == b"D"
        times[thread] = max((int(fields[11]) + int(fields[12])) * TICK, _precise(pid, thread))
    return times, disk


def name_gloo_threads() -> None:
    """Gives Gloo's polling threads in this process their name, which they lack in older versions of torch.

    The agent can't do this, because it may not be allowed to see a worker's system calls. A thread that is awake
    right now is left for the next call.
    """
    for thread in unnamed_threads():
        with contextlib.suppress(OSError):  # it has ended
            call = _read(f"/proc/self/task/{thread}/syscall").split()
            if call[3:5] == GLOO_WAIT and os.readlink(f"/proc/self/fd/{int(call[1], 16)}") == "anon_inode:[eventpoll]":
                with open(f"/proc/self/task/{thread}/comm", "wb") as name:
                    name.write(GLOO_THREAD)


def autograd_threads(pid: int, threads: Iterable[int]) -> set[int]:
    """Returns the ids in ``threads`` of the autograd threads, which run the backward pass on a GPU."""
    found = set()
    for thread in threads:
        with contextlib.suppress(OSError):  # it has ended
            if _read(f"/proc/{pid}/task/{thread}/comm").startswith(b"pt_autograd"):
                found.add(thread)
    return found


def spent(before: Mapping[int, float], after: Mapping[int, float]) -> float:
    """Seconds of work between two results of ``thread_times``. A new thread counts with all its time."""
    return sum(max(0.0, seconds - before.get(thread, 0.0)) for thread, seconds in after.items())


def _precise(pid: int, thread: int) -> float:
    """Time spent running and waiting to run; 0.0 if the kernel does not count it."""
    with contextlib.suppress(OSError):
        return sum(map(int, _read(f"/proc/{pid}/task/{thread}/schedstat").split()[:2])) / 1e9
    return 0.0


def _read(path: str) -> bytes:
    fd = os.open(path, os.O_RDONLY | os.O_CLOEXEC)
    try:
        return os.read(fd, 4_096)
    finally:
        os.close(fd)
