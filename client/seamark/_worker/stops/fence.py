"""Keeps the results of aborted NCCL collectives out of everything that is saved.

Gloo raises an error in a collective that is cut. NCCL's abort ends the kernels without one, and leaves wrong bytes in
the tensors. So when an iteration over NCCL is given up, all that it has computed is *invalid*:

1. The main thread is interrupted before the abort, so that the script never continues with these bytes.
2. Whatever still tries to save, such as another thread or a ``finally``, gets an error.
3. A ``call.atomic()`` block begins with finished collectives, and the abort waits for its end.
"""

from __future__ import annotations

import functools
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any

from seamark._torch import gpu, nccl
from seamark._worker.stops.interrupt import Interrupter

ABORT_DELAY = 0.1
"""Seconds between learning of a failure and aborting NCCL, so that the other ranks learn of it too.

A rank that aborts may send them corrupt data, and may free memory that other ranks on its host still use.
"""
NEWS_PATIENCE = 1.0
"""Seconds that a failed rank waits to be notified of its own failure."""


class InvalidStateError(RuntimeError):
    """Something was not saved, because it may contain the result of an aborted collective."""


class Fence:
    """Tracks whether aborted NCCL collectives may have corrupted one iteration's tensors, and if so rejects saves."""

    def __init__(self, interrupter: Interrupter, iteration: int) -> None:
        self._interrupter = interrupter
        self._iteration = iteration
        self._before_block: int | None = None
        """The NCCL collectives that were finished when the main thread's atomic block began; None outside of one."""
        self._lock = threading.RLock()  # a signal handler of the script may save, too
        self._given_up_at: float | None = None
        self._finished: int | None = None
        """The NCCL collectives that had completed when the iteration was aborted, or None if some were in flight."""
        self._is_invalid = False

    @contextmanager
    def atomic(self) -> Iterator[None]:
        """Delay the interrupt and the abort until the end of this block. In another thread, only check the GPU's work.

        Raises:
            RestartInterrupt, InvalidStateError: the iteration was given up before the block could begin.
        """
        in_main_thread = threading.current_thread() is threading.main_thread()
        if in_main_thread and self._before_block is not None:
            yield
            return
        if nccl.groups():
            # Before the block, because only the abort ends a collective with a dead peer.
            gpu.synchronize()
        if not in_main_thread:
            self.check("call.atomic() can't be entered")
            yield
            return
        with self._interrupter.atomic():
            try:
                # In this order, so that the monitor thread sees the block, or this thread sees the failure.
                self._before_block = nccl.collectives_begun(nccl.backends())
                self._interrupter.raise_if_aborted()
                self.check("call.atomic() can't be entered")
                yield
            finally:
                self._before_block = None

    @property
    def in_block(self) -> bool:
        """Whether the main thread is in an atomic block that nothing may disturb."""
        return self._before_block is not None and not self.is_invalid()

    def is_invalid(self) -> bool:
        """Returns whether tensors may be corrupt, now or once the groups are aborted. Once True, it stays True.

        An atomic block is safe unless it has a collective that had not finished when the iteration was given up. Over
        Gloo that collective would raise an error, so the block would not complete either.
        """
        if not self._interrupter.aborted(self._iteration):
            return False
        with self._lock:
            begun, before_block = nccl.collectives_begun(nccl.backends()), self._before_block
            if self._given_up_at is None:
                self._given_up_at = time.monotonic()
                if before_block is not None and (begun == before_block or gpu.finishes_within(ABORT_DELAY / 2)):
                    self._finished = begun
            if nccl.groups() and (before_block is None or begun != self._finished):
                self._is_invalid = True
            return self._is_invalid

    def abort_when_safe(self, abort: Callable[[], None]) -> None:
        """Interrupts the main thread and then aborts NCCL to unblock it, as soon as that is safe.

        The monitor thread calls this repeatedly until the function has ended.
        """
        if not self.is_invalid():
            return
        if self._before_block is not None:
            self._interrupter.force(self._iteration)
        # First, so that a main thread that the abort wakes is interrupted before it goes on with wrong values.
        self._interrupter.interrupt(0.0)
        if self._until_abort() == 0.0:
            abort()

    def abort_after_fault(self, abort: Callable[[], None]) -> None:
        """Calls ``abort`` once all ranks know of the failure.

        Call it in the main thread after a failure has ended the function.
        """
        if nccl.groups():
            self._interrupter.wait_aborted(self._iteration, NEWS_PATIENCE)
            if self.is_invalid():
                time.sleep(self._until_abort())
            self.invalidate()
            abort()

    def invalidate(self) -> None:
        """Refuse all saves from now on."""
        self._is_invalid = True

    def _until_abort(self) -> float:
        return max(0.0, (self._given_up_at or 0.0) + ABORT_DELAY - time.monotonic())

    def check(self, refusal: str) -> None:
        """Raises an InvalidStateError, prefixed with ``refusal``, if this iteration's tensors may be corrupt."""
        if self._is_invalid or self.is_invalid():
            raise InvalidStateError(
                f"{refusal}: a failure has ended this iteration, and aborted NCCL collectives leave wrong values in "
                "tensors. The training continues from an earlier state"
            )


current: Fence | None = None
"""The fence of the wrapped function's latest iteration."""


def check(refusal: str) -> None:
    """Raises an InvalidStateError, prefixed with ``refusal``, if the latest iteration's tensors may be corrupt."""
    if current is not None:
        current.check(refusal)


@functools.cache
def guard_torch_save() -> None:
    """Make ``torch.save`` refuse tensors on a GPU while the iteration is invalid."""
    import torch

    def tag(storage: Any) -> None:
        if storage.device.type == "cuda" and current is not None:
            # torch.save would wait for the GPU with the interpreter's lock held, so that no thread could abort.
            torch.cuda.current_stream(storage.device).synchronize()
            check("torch.save() does not save this tensor")

    # torch asks these functions for the device of each tensor, by priority, until one answers. These two never do.
    torch.serialization.register_package(-72, tag, lambda storage, location: None)
