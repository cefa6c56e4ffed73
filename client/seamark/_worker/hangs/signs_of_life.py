"""Liveness probes for the main thread, which increments a counter when it next runs Python after a request.

The counting function is written in C (``sem_post(3)``, which adds one to a number). A restart's interrupt could hit a
Python function in its place, and would be lost there. A thread gives no sign while it is blocked in native code,
stopped, or waiting for the interpreter's lock.
"""

from __future__ import annotations

import ctypes
import threading

from seamark._torch import gpu
from seamark._worker.activity.progress import ProgressPage
from seamark._worker.hangs.frames import Places, places_in_backward

_COUNT_ONE = ctypes.cast(ctypes.CDLL(None).sem_post, ctypes.c_void_p).value
_call_soon = ctypes.pythonapi.Py_AddPendingCall
_call_soon.argtypes = (ctypes.c_void_p, ctypes.c_void_p)
_call_soon.restype = ctypes.c_int


SIGNS_PER_TIMEOUT = 60
SHORTEST, LONGEST = 0.25, 1.0


def interval(soft: float) -> float:
    """Returns the seconds between liveness probes for the timeout ``soft`` (0.0 for none).

    The timeout can fire early by up to this interval.
    """
    return min(LONGEST, max(SHORTEST, soft / SIGNS_PER_TIMEOUT)) if soft else LONGEST


class Signs:
    """Requests signs of life from the main thread."""

    def __init__(self, page: ProgressPage) -> None:
        self._page = page
        self._cell = page.cell_of_signs()
        self._address = ctypes.addressof(self._cell)
        self._signs_before: int | None = None
        self._places: Places = frozenset()

    def ask(self) -> None:
        """Requests the next sign of life from the main thread. Any thread may call it."""
        uses_gpu = gpu.is_used()
        self._page.turn(threading.get_native_id(), uses_gpu=uses_gpu)
        signs = self._page.signs
        if self._signs_before != signs:
            self._signs_before = signs
            _call_soon(_COUNT_ONE, self._address)
        elif uses_gpu and (places := places_in_backward()) != self._places:
            # The backward pass runs Python in place of the main thread. The last request stays open.
            self._places = places
            self._page.sign()
            self._signs_before = self._page.signs
