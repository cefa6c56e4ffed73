"""Decides whether a worker is active, from its CPU time (including child processes), disk I/O and page faults.

CPU time is ignored for threads that may be busy-waiting. On a GPU these are the main thread and the autograd threads:
the driver spins until a collective completes, even if it never does. Page faults then count instead, since a worker
allocates memory while it loads a file. torch releases the GIL for such a wait, so code that keeps the GIL computes.

In a tracked loop only heavy use counts (`computes`), so that a logger that samples metrics does not hide a hang. A
wrapped function also contains its setup, such as a slow download, so the slightest activity counts there (`works`).
"""

from __future__ import annotations

import contextlib
from collections.abc import Collection
from typing import NamedTuple

from seamark._base import marks
from seamark._worker.activity.progress import ProgressPage
from seamark._worker.hangs.thread_times import TICK, autograd_threads, spent, thread_times
from seamarkd.agent.keeper.base.processes import stat_fields

# Usage of a resource counts as work if it reaches both a rate per second and a minimum amount.
WORKING_SHARE = 0.003
"""The fraction of one CPU that counts as work. The threads of an idle worker use less than 0.001."""
LEAST_WORK = 0.005
CHILDREN_SHARE = 0.01
"""The fraction of one CPU that counts as work in child processes. Helpers such as loggers are rarely idle."""
LEAST_CHILDRENS_WORK = 0.05
DISK_RATE = 4_096
LEAST_DISK = 65_536
"""Minimum bytes of disk I/O that count as work. Writing a log line must not count."""
FAULT_RATE = 10
LEAST_FAULTS = 100
"""Minimum number of page faults that count as work. A busy-waiting worker causes none."""
COMPUTING_SHARE, COMPUTING_DISK_RATE, COMPUTING_FAULT_RATE = 0.1, 1 << 20, 1_000
"""The fraction of one CPU, and the bytes and page faults per second, from which a rank in a tracked loop computes."""


class Use(NamedTuple):
    """A worker's cumulative resource usage since it started."""

    threads: dict[int, float]
    """CPU seconds used by the worker, by thread."""
    children: dict[int, float]
    """CPU seconds used by the worker's child processes, by thread."""
    disk: int
    """Bytes read and written."""
    faults: int
    """Page faults: new pages of memory."""
    waits_for_disk: bool
    ended_children: float = 0.0
    """CPU seconds used by child processes that have ended."""


def works(seconds: float, before: Use, after: Use, spinning: Collection[int] = ()) -> bool:
    """Whether a worker was active between two samples of its resource usage.

    Args:
        seconds: the time between the samples.
        before, after: the two samples.
        spinning: the threads that may be busy-waiting.
    """
    threads = {thread: used for thread, used in after.threads.items() if thread not in spinning}
    return (
        after.waits_for_disk
        or spent(before.threads, threads) >= max(LEAST_WORK, WORKING_SHARE * seconds)
        or (bool(spinning) and after.faults - before.faults >= max(LEAST_FAULTS, FAULT_RATE * seconds))
        or after.disk - before.disk >= max(LEAST_DISK, DISK_RATE * seconds)
        or spent(before.children, after.children) >= max(LEAST_CHILDRENS_WORK, CHILDREN_SHARE * seconds)
    )


def computes(seconds: float, before: Use, after: Use, spinning: Collection[int] = ()) -> bool:
    """Whether a worker or its children used much of a CPU or a disk in ``seconds``. The arguments are as in `works`."""
    threads = {thread: used for thread, used in after.threads.items() if thread not in spinning}
    children = spent(before.children, after.children) + after.ended_children - before.ended_children
    return (
        spent(before.threads, threads) + children >= COMPUTING_SHARE * seconds
        or (bool(spinning) and after.faults - before.faults >= COMPUTING_FAULT_RATE * seconds)
        or after.disk - before.disk >= COMPUTING_DISK_RATE * seconds
    )


class Computing:
    """Samples the resource usage of a stalled worker, to tell whether it computes.

    Attributes:
        computes: the result for the latest window.
    """

    def __init__(self, pid: int, page: ProgressPage) -> None:
        self._pid, self._page = pid, page
        self._start: tuple[float, Use] | None = None
        self._signs = -1
        self.computes = False

    def reset(self) -> None:
        """Forgets all samples, because the worker has made progress."""
        self._start, self.computes = None, False

    def has_worked(self, now: float, window: float, *, is_locked: bool, is_aborted: bool) -> bool:
        """Whether the worker has computed in the present window of ``window`` seconds. If so, a new window begins.

        Args:
            now, window: the monotonic time, and the length of a window.
            is_locked: whether native code holds the GIL.
            is_aborted: whether the job has left the worker's iteration. Then it may spin on a peer that is gone.
        """
        page = self._page
        has_run_python = page.signs != self._signs
        self._signs = page.signs
        try:
            use = _use_of(self._pid, page)
        except OSError:
            # It is unknown whether the worker is idle.
            return True
        spinning: Collection[int] = ()
        may_only_spin = is_aborted if is_locked else page.uses_gpu and not has_run_python
        if may_only_spin:
            spinning = use.threads.keys()
        elif page.uses_gpu:
            # NCCL and the network's libraries poll in threads without names.
            spinning = use.threads.keys() - {self._pid, *autograd_threads(self._pid, use.threads)}
        since, before = self._start or (now, use)
        is_work = computes if page.in_plain_loop else works
        has_worked = is_work(max(window, now - since), before, use, spinning)
        if has_worked or now - since >= window:
            self._start, self.computes = (now, use), has_worked
        else:
            # The time that a thread has spun must not count later, when it does something else.
            spun = {thread: use.threads[thread] for thread in spinning}
            self._start = since, before._replace(threads=before.threads | spun)
        return has_worked


def _use_of(worker: int, page: ProgressPage) -> Use:
    threads, waits_for_disk = thread_times(worker, {page.monitor})
    mark = marks.mark_on(worker)
    children: dict[int, float] = {}
    for pid, other in marks.marked().items() if mark else ():
        if other == mark and pid != worker:
            with contextlib.suppress(OSError):
                times, waits = thread_times(pid)
                children |= times
                waits_for_disk = waits_for_disk or waits
    fields = stat_fields(worker)
    ended_children = (int(fields[13]) + int(fields[14])) * TICK
    # gVisor counts no page faults. The resident pages show most allocations too.
    faults = int(fields[7]) or int(fields[21])
    return Use(threads, children, _disk(worker), faults, waits_for_disk, ended_children)


def _disk(pid: int) -> int:
    with contextlib.suppress(OSError), open(f"/proc/{pid}/io", "rb") as file:
        return sum(int(line.split()[1]) for line in file if line.startswith((b"read_bytes", b"write_bytes")))
    return 0
