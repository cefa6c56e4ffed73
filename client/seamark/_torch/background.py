"""Threads whose results the training loop collects later."""

from __future__ import annotations

import atexit
import contextlib
import os
import queue
import threading
import time
import weakref
from collections.abc import Callable
from typing import Any

from seamark._torch.torch_threads import wait_for_torch_threads

EXIT_PATIENCE = 5.0
"""Seconds to wait for background threads at exit.

If Python exits while a thread returns from torch, the process aborts.
"""

LOW_PRIORITY = 7
"""The nice(2) increment for low-priority threads, which leaves them a sixth of a busy core.

With a smaller share, a thread would hold the GIL for too long.
"""

_Task = tuple[list[Callable[[], Any]], list[Any], Any]
"""A function, a list for its result, and a lock that is released when the function finishes."""

_running: set[threading.Lock] = set()


class Background[T]:
    """A thread that runs one function at a time.

    This is not a ``concurrent.futures`` executor, because Python would never exit while an executor waits for a dead
    rank or a hanging disk, and because the interrupt of a restart could leave its locks locked.

    Args:
        name: the thread's name.
        can_wait: whether it gets a low priority, because no step waits for its work.
    """

    def __init__(self, name: str, *, can_wait: bool = False) -> None:
        self._tasks: queue.SimpleQueue[_Task | None] = queue.SimpleQueue()
        self._done = threading.Lock()
        self._outcome: list[T | Exception] = []
        threading.Thread(target=_serve, args=(self._tasks, can_wait), name=name, daemon=True).start()
        weakref.finalize(self, self._tasks.put, None)

    def start(self, function: Callable[[], T]) -> None:
        """Runs ``function`` in the thread, after any earlier one. The other methods refer to the latest function."""
        self._done, self._outcome = threading.Lock(), []
        self._done.acquire()
        _running.add(self._done)
        self._tasks.put(([function], self._outcome, self._done))

    def hold_exit(self) -> None:
        """Keeps Python from ending before the function has returned, however long that takes."""
        # The method is looked up in the new thread, or its wait would count as one of the training's step.
        threading.Thread(target=lambda: self.result(), name="seamark-exit").start()

    @property
    def is_busy(self) -> bool:
        """Whether the function has not returned yet."""
        return self._done.locked() and not self._outcome

    def ends_within(self, seconds: float) -> bool:
        """Waits up to ``seconds`` for the function, and returns whether it has finished."""
        if self.is_busy and self._done.acquire(timeout=seconds):
            self._done.release()
        return not self.is_busy

    def result(self) -> T | None:
        """Waits for the function, and returns its result or raises its exception. Returns None if none was started."""
        if self.is_busy:
            with self._done:
                pass
        if self._outcome and isinstance(self._outcome[0], Exception):
            raise self._outcome[0]
        return self._outcome[0] if self._outcome else None  # type: ignore[return-value]


def _serve(tasks: queue.SimpleQueue[_Task | None], can_wait: bool) -> None:
    with contextlib.suppress(OSError):
        # On Linux, each thread has a priority of its own.
        os.nice(LOW_PRIORITY if can_wait else 0)
        # Otherwise the thread would take the core from the loop that wakes it. Its share of the time stays the same.
        os.sched_setscheduler(0, os.SCHED_BATCH, os.sched_param(0))
    while task := tasks.get():
        functions, outcome, done = task
        try:
            # The function is freed with its tensors before it counts as done. So is this thread's owner, at last.
            outcome.append(functions.pop()())
        except Exception as error:  # result() raises it
            outcome.append(error)
        _running.discard(done)
        done.release()
        del task, outcome


@atexit.register
def _wait_for_all() -> None:
    deadline = time.monotonic() + EXIT_PATIENCE
    while _running and (left := deadline - time.monotonic()) > 0:
        for done in list(_running)[:1]:
            if done.acquire(timeout=left):
                done.release()
    # A script often ends right after the collectives of its last save, and only a keeper's workers wait by themselves.
    wait_for_torch_threads()


# A forked process, such as a DataLoader's worker, has none of these threads.
os.register_at_fork(after_in_child=_running.clear)
