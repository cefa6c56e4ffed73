"""Detects that the main thread is blocked in native code, where it can't be interrupted.

Cutting a group's connections usually ends its collectives. But Gloo does not wake an operation whose message was half
transferred when the peer died (``Pair::signalException`` in gloo/transport/tcp/pair.cc), and that one waits until the
group's timeout, which is half an hour. The main thread then sleeps and never runs a signal handler. This alone proves
nothing, because it may wait for another thread that works. So all threads must be asleep: one that computes or waits
for a disk is a sign of life.

A GPU works while all threads sleep, so a process that uses one has more time. NCCL waits busily for the peers of a new
communicator, which can't be aborted, and any native code may make one. So with NCCL, CPU time is not a sign of life:
the main thread has to run Python, take new memory or wait for a disk, or the backward pass has to run Python.
"""

from __future__ import annotations

import os
import threading
import time
from pathlib import Path

from seamark._base.proc import stat_fields
from seamark._worker.hangs.frames import Places, places_in_backward
from seamark._worker.hangs.thread_times import name_gloo_threads, spent, thread_times

WORKING_SHARE = 0.005
"""The fraction of one CPU that counts as work.

A thread that works in short bursts uses more, and all waiting threads together use less.
"""
STUCK_AFTER = 1.0
GPU_STUCK_AFTER = 10.0
"""Seconds without activity after which the main thread counts as blocked, in a process that uses a GPU."""
LEAST_WORK = 0.002
"""The minimum CPU seconds that other threads must use to count as a sign of life."""


class NativeBlock:
    """Measures how long the process has been asleep.

    Use it only from the interrupting thread, because the calling thread's activity is excluded.

    ``thread_id`` is the native id of the thread that is interrupted.
    """

    def __init__(self, thread_id: int) -> None:
        self._thread_id = thread_id
        self._stat = Path(f"/proc/self/task/{thread_id}/stat")
        self._sign: tuple[int, int] | None = None
        self._times: dict[int, float] = {}
        self._since = 0.0
        self._busy_sign: tuple[int, int, Places] | None = None
        self._busy_since = 0.0

    def restart(self) -> None:
        """Discards the observations so far and starts a new measurement."""
        self._sign = self._busy_sign = None

    def is_blocked(self, handled: int, *, uses_gpu: bool, uses_nccl: bool) -> bool:
        """Returns whether the thread is considered stuck. ``handled`` is the number of signals it has handled."""
        still = max(self.lasted(handled), self._spun(handled) if uses_nccl else 0.0)
        return still >= (GPU_STUCK_AFTER if uses_gpu else STUCK_AFTER)

    def _spun(self, handled: int) -> float:
        """Returns for how many seconds the thread has only slept or spun on the CPU."""
        fields = self._fields()
        now, sign = time.monotonic(), (handled, int(fields[7]) + int(fields[9]), places_in_backward())
        if sign != self._busy_sign or fields[0] == "D":
            self._busy_sign, self._busy_since = sign, now
        return now - self._busy_since

    def _fields(self) -> list[str]:
        """Returns the thread's proc_pid_stat(5) fields: 0 is the state, 7 and 9 page faults, 11 and 12 CPU ticks."""
        return stat_fields(self._stat)

    def lasted(self, handled: int) -> float:
        """Seconds that the process has been asleep at every check; 0 at the first check and after a sign of life."""
        fields = self._fields()
        asleep, processor_ticks = fields[0] == "S", int(fields[11]) + int(fields[12])
        name_gloo_threads()
        times, disk = thread_times(os.getpid(), {self._thread_id, threading.get_native_id()})
        now = time.monotonic()
        others_work = disk or spent(self._times, times) > max(LEAST_WORK, WORKING_SHARE * (now - self._since))
        if others_work or not asleep or self._sign != (handled, processor_ticks):
            self._sign = (handled, processor_ticks) if asleep else None
            self._times, self._since = times, now
        return now - self._since
