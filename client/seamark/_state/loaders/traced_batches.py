"""Passes the batches of all loaders to the check of a resume."""

from __future__ import annotations

import os
import threading
import weakref
from collections.abc import Callable

Listener = Callable[[str, int, object, int | None], None]
"""Gets the arguments of `note_batch`."""


class _Listening(threading.local):
    """Each thread has its own listener: the step in which another thread loads a batch depends on the timing."""

    listener: weakref.WeakMethod[Listener] | None = None


_thread = _Listening()
os.register_at_fork(after_in_child=lambda: vars(_thread).clear())


def listen_to_batches(method: Listener | None) -> None:
    """Replaces the listener of the calling thread. The method's object is not kept alive."""
    _thread.listener = weakref.WeakMethod(method) if method else None


def note_batch(loader: str, number: int, batch: object, indices: int | None = None) -> None:
    """Reports a batch. Call it for the first batch of each pass, and for all batches while ``STEPS.is_traced``.

    Args:
        loader: a description of the loader.
        number: the batch's number in its pass, counted from 1.
        indices: a digest of the indices of its samples, if a sampler has given them.
    """
    if _thread.listener and (listener := _thread.listener()):
        listener(loader, number, batch, indices)
