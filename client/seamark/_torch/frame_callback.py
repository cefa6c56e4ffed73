"""Reads the callback with which ``torch.compile`` intercepts Python's frames."""

from __future__ import annotations

import ctypes
import sys
from collections.abc import Callable
from typing import Any

import torch

_eval_frame = torch._C._dynamo.eval_frame
_add_reference = ctypes.PYFUNCTYPE(ctypes.c_void_p, ctypes.py_object)(("Py_NewRef", ctypes.pythonapi))
"""Raises an object's reference count by one, and returns its address."""


def callback_getter() -> Callable[[], Any]:
    """Returns a function that gives this thread's callback. It has no Python frame, which the compiler would trace."""
    get = getattr(_eval_frame, "get_eval_frame_callback", lambda: None)
    if not _loses_a_reference(get):
        return get
    # In torch 2.6, each call takes a reference from the callback, or from None, until the interpreter crashes.
    callbacks = iter(get, object())
    return filter(_add_reference, callbacks).__next__


def _loses_a_reference(get: Callable[[], Any]) -> bool:
    def callback(*_: Any) -> None:
        """Compiles nothing."""

    # This reference is never released, so the callback survives the loss of one.
    _add_reference(callback)
    earlier = _eval_frame.set_eval_frame(callback)
    before = sys.getrefcount(callback)
    get()
    after = sys.getrefcount(callback)
    _eval_frame.set_eval_frame(earlier)
    return after < before
