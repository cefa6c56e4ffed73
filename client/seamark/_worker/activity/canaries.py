"""Canaries: threads of a worker whose only purpose is to end with it, so that its agent notices the death early.

The kernel reports the death of a thread before it frees the memory of the process, and the death of the process after
that, which is 50 ms later for one gigabyte.
"""

from __future__ import annotations

import functools
import os
import signal
import threading

from seamark._worker.activity.progress import ProgressPage

_STACK_BYTES = 128 * 1024
"""A canary's stack size, which must fit the thread-local storage of torch's libraries. Unused pages are free."""


class Canaries:
    """The canary threads of this process, whose ids are in its page.

    A single canary often dies last, after the memory is freed. On two CPUs three were noticed earlier than two,
    and four no earlier than three.
    """

    def __init__(self, page: ProgressPage, count: int = 3) -> None:
        self._never = os.eventfd(0, os.EFD_CLOEXEC)
        threads = [threading.Thread(target=self._wait, name=f"seamark-canary-{n}", daemon=True) for n in range(count)]
        usual_bytes = threading.stack_size(_STACK_BYTES)
        try:
            for thread in threads:
                thread.start()
        finally:
            threading.stack_size(usual_bytes)
        page.set_canaries([thread.native_id for thread in threads if thread.native_id])

    def _wait(self) -> None:
        # The kernel must not deliver a signal for the main thread to a canary.
        signal.pthread_sigmask(signal.SIG_BLOCK, signal.valid_signals())
        os.read(self._never, 8)


def worker_page(incarnation: str) -> ProgressPage:
    """This process's progress page, with its canaries. All wrapped functions and Managers share it."""
    return _worker_page(incarnation, os.getpid())


def forget_worker_page() -> None:
    """Clears the cached progress page. A process that has just become a rank may have cached a private page."""
    _worker_page.cache_clear()


@functools.cache
def _worker_page(incarnation: str, pid: int) -> ProgressPage:
    # The package datasets replaces os.environ by a copy, and only that has the page of a rank which joins later.
    page = ProgressPage.from_env(incarnation, os.environ)
    if page.shared:
        _canaries.append(Canaries(page))
    return page


_canaries: list[Canaries] = []
