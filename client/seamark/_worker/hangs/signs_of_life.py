"""Liveness probes for the main thread, which increments a counter when it next runs Python after a request.

The counting function is written in C (``sem_post(3)``, which adds one to a number). A restart's interrupt could hit a
Python function in its place, and would be lost there. A thread gives no sign while it is blocked in native code,
stopped, or waiting for the interpreter's lock.
"""

from __future__ import annotations

import ctypes
import math
import threading
import time
from collections.abc import Iterator
from types import CodeType

from seamark._torch import gpu
from seamark._worker.activity.progress import ProgressPage
from seamark._worker.hangs.endless_loops import gets_nowhere
from seamark._worker.hangs.frames import Places, main_frame, places_in_backward
from seamark._worker.hangs.thread_times import name_gloo_threads

_COUNT_ONE = ctypes.cast(ctypes.CDLL(None).sem_post, ctypes.c_void_p).value
_call_soon = ctypes.pythonapi.Py_AddPendingCall
_call_soon.argtypes = (ctypes.c_void_p, ctypes.c_void_p)
_call_soon.restype = ctypes.c_int


SIGNS_PER_TIMEOUT = 60
SHORTEST, LONGEST = 0.25, 1.0
LOOP_SHARE = 0.25
"""The fraction of the idle timeout without a ``ping()`` after which to look for infinite loops and polling threads."""


def interval(soft: float) -> float:
    """Returns the seconds between liveness probes for the timeout ``soft`` (0.0 for none).

    The timeout can fire early by up to this interval.
    """
    return min(LONGEST, max(SHORTEST, soft / SIGNS_PER_TIMEOUT)) if soft else LONGEST


class Signs:
    """Requests signs of life from the main thread, and checks whether it is in an endless loop.

    ``idle`` is the idle timeout in seconds; 0.0 for none.
    """

    def __init__(self, page: ProgressPage, idle: float = 0.0) -> None:
        self._page = page
        self._patience = LOOP_SHARE * idle or math.inf
        self._pings = -1
        self._pinged_at = 0.0
        self._cell = page.cell_of_signs()
        self._address = ctypes.addressof(self._cell)
        self._signs_before: int | None = None
        self._places: Places = frozenset()

    def ask(self) -> None:
        """Requests the next sign of life from the main thread. Any thread may call it."""
        uses_gpu = gpu.is_used()
        self._page.turn(threading.get_native_id(), uses_gpu=uses_gpu)
        signs = self._page.signs
        runs_python = self._signs_before != signs
        if is_late := self._is_late():
            name_gloo_threads()
        if not (runs_python and is_late and gets_nowhere(_calls())):
            self._page.move()
        if runs_python:
            self._signs_before = signs
            _call_soon(_COUNT_ONE, self._address)
        elif uses_gpu and (places := places_in_backward()) != self._places:
            # The backward pass runs Python in place of the main thread. The last request stays open.
            self._places = places
            self._page.sign()
            self._signs_before = self._page.signs

    def _is_late(self) -> bool:
        now, pings = time.monotonic(), self._page.pings
        if pings != self._pings:
            self._pings, self._pinged_at = pings, now
        return now - self._pinged_at >= self._patience


def _calls() -> Iterator[tuple[CodeType, int]]:
    """The functions that the main thread is in, innermost first."""
    frame = main_frame()
    while frame is not None:
        yield frame.f_code, frame.f_lasti
        frame = frame.f_back
