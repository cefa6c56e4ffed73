"""Interrupts the main thread, but only inside the wrapped function.

Python's asynchronous exceptions don't wake a blocked thread, but signals do. The monitor thread signals the main thread
repeatedly until the wrapper has left the function. Python runs the handler in the main thread, and it raises only while
the function runs.

There is no lock, on purpose. The handler runs in the main thread between two of its bytecodes, so values that only the
main thread writes (``_armed``, ``_atomic``) can't change under it, and it would wait forever for a lock that the main
thread holds. The monitor thread writes ``_aborted`` and ``_forced``, which only rise. CPython checks for signals
when a call returns, when a function starts, and when a loop jumps back. It never does so between the end of a ``try``
body and a plain assignment at the start of its ``finally``. So ``_armed = None`` there ends the interruptible part for
good.

The function's own locks are a different problem. If Python code takes or releases a lock (a ``Condition``, a logging
handler), an exception inside that code can leave it locked, and then the whole process waits. The handler ignores a
signal that arrives there, and the monitor thread sends it again a millisecond later. It also ignores signals while
torch initialises CUDA: half an initialisation is never completed, and then seeds have no effect.
"""

from __future__ import annotations

import itertools
import logging
import multiprocessing.synchronize
import signal
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from types import CodeType, FrameType
from typing import Any

from seamark._base.exceptions import RestartError, RestartInterrupt
from seamark._torch import gpu

DEFAULT_SIGNAL = signal.SIGRTMIN + 7
REPEAT_INTERVAL = 0.1
"""Seconds between two signals. One can be lost where Python ignores exceptions, as in a destructor."""

_IGNORED_INTERVAL = 0.001
_MAX_IGNORED = 100
"""Signals ignored in one run. After that the thread is interrupted even in locking code, because it may wait for a lock
that is never released."""


def _locking_code() -> frozenset[CodeType]:
    owners = (
        threading.Condition,
        threading.Semaphore,
        multiprocessing.synchronize.SemLock,
        multiprocessing.synchronize.Condition,
        logging.Handler,
        logging,
    )
    names = ("__enter__", "__exit__", "acquire", "release", "_acquire_restore", "_acquireLock", "_releaseLock")
    found = (getattr(owner, name, None) for owner, name in itertools.product(owners, names))
    return frozenset(code for code in (getattr(function, "__code__", None) for function in found) if code is not None)


_LOCKING_CODE = _locking_code()


class Interrupter:
    """Runs a function in the main thread so that another thread can end it.

    Args:
        signum: the signal to use. It must not have a handler. None for a function that is never interrupted.

    Raises:
        RestartError: this is not the main thread, or the signal has a handler.
    """

    def __init__(self, signum: int | None = DEFAULT_SIGNAL) -> None:
        if signum is not None and threading.current_thread() is not threading.main_thread():
            raise RestartError(
                "seamark.Wrapper must be called from the main thread: only it can be interrupted by a signal"
            )
        if signum is not None and signal.getsignal(signum) is not signal.SIG_DFL:
            raise RestartError(
                f"signal {signum} has a handler already: choose another with Wrapper(interrupt_signal=...)"
            )
        self._signum = signum or 0
        self._main = threading.main_thread().ident or 0
        self._armed: int | None = None
        self._atomic = 0
        self._aborted = -1
        self._forced = -1
        self.handled = 0
        """How many signals the main thread has handled. While it is in native code the number does not rise."""
        self._ignored = 0
        self._left = threading.Condition()
        self._outside = True
        if signum is not None:
            signal.signal(signum, self._handle)

    def close(self) -> None:
        """Restores the default handler of the interrupt signal."""
        signal.signal(self._signum, signal.SIG_DFL)

    @property
    def in_atomic(self) -> bool:
        """Whether the function is in an ``atomic`` block."""
        return self._atomic > 0

    def aborted(self, iteration: int) -> bool:
        """Whether this iteration has been aborted."""
        return self._aborted >= iteration

    def run[T](self, iteration: int, function: Callable[[], T]) -> T:
        """Runs ``function`` interruptibly. ``RestartInterrupt`` is only ever raised within this method.

        It is raised if the iteration was aborted before or while the function ran, even if the function returned or
        raised something else.
        """
        self._outside = False
        self._ignored = 0
        try:
            try:
                self._armed = iteration
                if self._aborted >= iteration:
                    raise RestartInterrupt
                result = function()
            finally:
                self._armed = None
        finally:
            with self._left:
                self._outside = True
                self._left.notify_all()
        if self._aborted >= iteration:
            raise RestartInterrupt
        return result

    @contextmanager
    def atomic(self) -> Iterator[None]:
        """Delay an interrupt until the end of this block.

        Only the main thread is ever interrupted, but other threads may use the block, too.
        """
        if threading.get_ident() != self._main:
            yield
            return
        self._atomic += 1
        try:
            yield
        finally:
            self._atomic -= 1
        if self._atomic == 0:
            self.raise_if_aborted()

    def raise_if_aborted(self) -> None:
        """Raises ``RestartInterrupt`` if the function is running in an aborted iteration. Main thread only."""
        if self._armed is not None and self._aborted >= self._armed:
            raise RestartInterrupt

    def force(self, iteration: int) -> None:
        """Allows interrupts inside ``atomic`` blocks for ``iteration``. Call it from a background thread."""
        self._forced = max(self._forced, iteration)

    def abort(self, iteration: int) -> None:
        """Marks all iterations up to ``iteration`` as aborted, without interrupting.

        Call it from a background thread.
        """
        self._aborted = max(self._aborted, iteration)
        with self._left:
            self._left.notify_all()

    def wait_aborted(self, iteration: int, timeout: float) -> None:
        """Waits until another thread aborts ``iteration``. Call it in the main thread, outside the function."""
        with self._left:
            self._left.wait_for(lambda: self.aborted(iteration), timeout)

    def interrupt(self, timeout: float) -> bool:
        """Signals the main thread until it has left the function, and returns False on timeout.

        Call it from a background thread.
        """
        deadline = time.monotonic() + timeout
        while not self._outside:
            ignored = self._ignored
            signal.pthread_kill(self._main, self._signum)
            with self._left:
                remaining = min(REPEAT_INTERVAL, deadline - time.monotonic())
                if remaining <= 0:
                    return self._outside
                left = self._left.wait_for(lambda: self._outside, min(remaining, _IGNORED_INTERVAL))
                if not left and self._ignored == ignored:
                    self._left.wait_for(lambda: self._outside, remaining)
        return True

    def _handle(self, signum: int, frame: FrameType | None) -> Any:
        self.handled += 1
        armed = self._armed
        if armed is None or self._aborted < armed or (self._atomic and self._forced < armed) or gpu.is_starting(frame):
            return
        if frame is not None and frame.f_code in _LOCKING_CODE and self._ignored < _MAX_IGNORED:
            self._ignored += 1
            return
        raise RestartInterrupt
