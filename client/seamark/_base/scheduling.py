"""Short time slices for threads that wake for a moment while others wait for them, so that they run sooner.

A waking thread with a shorter slice may go before a running one (Linux 6.12 and newer; older kernels ignore it). It
gets no more processor time, only earlier. A thread inherits the slice of the thread that starts it.
"""

from __future__ import annotations

import ctypes
import os
import platform
import struct
from collections.abc import Iterator
from contextlib import AbstractContextManager, contextmanager, suppress

_SHORT_NS = 100_000
"""Nanoseconds; the shortest slice that the kernel accepts."""
_USUAL_NS = 0
_RESET_ON_FORK = 1
"""A flag: threads that this one starts have the usual slice."""
_SET, _GET = {"x86_64": (314, 315), "aarch64": (274, 275)}.get(platform.machine(), (-1, -1))
"""Numbers of sched_setattr(2) and sched_getattr(2), which many C libraries lack."""
_ATTRIBUTES = struct.Struct("IIQiIQQQ")
"""struct sched_attr: size, policy, flags, nice, priority, runtime (an ordinary thread's slice), deadline, period."""


def be_prompt(*, alone: bool = False) -> None:
    """Give the calling thread a short slice, and threads that it starts, unless ``alone`` is set."""
    _exchange(_SHORT_NS, _RESET_ON_FORK if alone else 0)


def go_first() -> None:
    """Run the calling thread, and what it starts, before all ordinary threads, if this process may.

    For a daemon whose messages a whole cluster waits for; corosync does the same (``sched_rr``). It needs root or
    CAP_SYS_NICE. The kernel leaves a twentieth of the processor to other threads (sched_rt_runtime_us).
    """
    # PermissionError, or a system without real-time scheduling.
    with suppress(OSError):
        os.sched_setscheduler(0, os.SCHED_RR, os.sched_param(os.sched_get_priority_min(os.SCHED_RR)))


def prompt() -> AbstractContextManager[None]:
    """Give a short slice to the threads that the calling thread starts in this block."""
    return _starting_with(_SHORT_NS)


def unhurried() -> AbstractContextManager[None]:
    """Give the usual slice to what the calling thread starts in this block, such as processes that compute."""
    return _starting_with(_USUAL_NS)


@contextmanager
def _starting_with(slice_ns: int) -> Iterator[None]:
    before = _exchange(slice_ns)
    try:
        yield
    finally:
        _exchange(before)


def _exchange(slice_ns: int, more_flags: int = 0) -> int:
    """Set the slice of the calling thread, and return the one before."""
    syscall = ctypes.CDLL(None).syscall
    attributes = ctypes.create_string_buffer(_ATTRIBUTES.size)
    if syscall(_GET, 0, attributes, _ATTRIBUTES.size, 0):
        return _USUAL_NS
    size, policy, flags, nice, priority, before, *rest = _ATTRIBUTES.unpack(attributes.raw)
    if policy == os.SCHED_OTHER:
        attributes.raw = _ATTRIBUTES.pack(size, policy, flags | more_flags, nice, priority, slice_ns, *rest)
        syscall(_SET, 0, attributes, 0)
    return int(before)
