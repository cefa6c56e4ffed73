"""Inspects the current Python frames of the main thread and the autograd threads."""

from __future__ import annotations

import sys
import threading
from types import FrameType

Places = frozenset[tuple[int, int]]


def main_frame() -> FrameType | None:
    """The innermost frame of the main thread."""
    return sys._current_frames().get(threading.main_thread().ident or 0)


def places_in_backward() -> Places:
    """Where autograd's threads are in Python code, for comparison with a later result.

    On a GPU they run the backward pass, with its hooks and its compilation, while the main thread sleeps. Python knows
    them only as threads that it has not started.
    """
    started = {thread.ident for thread in threading.enumerate() if not isinstance(thread, threading._DummyThread)}
    frames = sys._current_frames()
    return frozenset((id(frame.f_code), frame.f_lasti) for ident, frame in frames.items() if ident not in started)
