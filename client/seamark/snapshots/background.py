"""Threads whose results the training loop collects later."""

from __future__ import annotations

import atexit
import os
import queue
import threading
import time
import weakref
from collections.abc import Callable
from typing import Generic, TypeVar

T = TypeVar("T")

EXIT_PATIENCE = 5.0
"""Seconds that the end of the process waits. If Python ends while a thread returns from torch, the process aborts."""

_running: set[threading.Lock] = set()


class Background(Generic[T]):
    """A thread that runs one function at a time.

    It is no executor of ``concurrent.futures``, because Python would wait without end for one that waits for a dead
    rank or a hanging disk, and because the interrupt of a restart could leave its locks locked.
    """

    def __init__(self, name: str) -> None:
        self._tasks: queue.SimpleQueue[Callable[[], None] | None] = queue.SimpleQueue()
        self._done = threading.Lock()
        self._outcome: list[T | Exception] = []
        threading.Thread(target=_serve, args=(self._tasks,), name=name, daemon=True).start()
        weakref.finalize(self, self._tasks.put, None)

    def start(self, function: Callable[[], T]) -> None:
        """Calls the function in the thread. The one before must have returned."""
        done = self._done = threading.Lock()
        outcome: list[T | Exception] = []
        self._outcome = outcome

        def task() -> None:
            try:
                outcome.append(function())
            except Exception as error:  # result() raises it
                outcome.append(error)
            finally:
                _running.discard(done)
                done.release()

        done.acquire()
        _running.add(done)
        self._tasks.put(task)

    @property
    def is_busy(self) -> bool:
        """Whether the function has not returned yet."""
        return self._done.locked() and not self._outcome

    def result(self) -> T | None:
        """Waits for the function, and returns or raises what it has; None if none was started."""
        if self.is_busy:
            with self._done:
                pass
        if self._outcome and isinstance(self._outcome[0], Exception):
            raise self._outcome[0]
        return self._outcome[0] if self._outcome else None  # type: ignore[return-value]


def _serve(tasks: queue.SimpleQueue[Callable[[], None] | None]) -> None:
    while task := tasks.get():
        task()
        # The task refers to the owner of this thread, which ends when that is freed.
        del task


@atexit.register
def _wait_for_all() -> None:
    deadline = time.monotonic() + EXIT_PATIENCE
    while _running and (left := deadline - time.monotonic()) > 0:
        for done in list(_running)[:1]:
            if done.acquire(timeout=left):
                done.release()


# A forked process, such as a DataLoader's worker, has none of these threads.
os.register_at_fork(after_in_child=_running.clear)
