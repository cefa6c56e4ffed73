"""``seamark.section``: a named part of the training with a time limit.

It writes to the progress page, which the agent reads, and costs a few memory writes.
"""

from __future__ import annotations

import functools
import itertools
import os
from collections import deque
from typing import Self

from seamark._base.environment import INCARNATION
from seamark._worker.canaries import worker_page
from seamark._worker.progress import MAX_SECTIONS, ProgressPage, name_words

_numbers = itertools.count(1)
_free: deque[int] = deque(range(MAX_SECTIONS))
_words = functools.lru_cache(maxsize=1_024)(name_words)


class section:  # noqa: N801 - it reads as a statement, like contextlib.suppress
    """Limit the time of a part of the training::

        with seamark.section("forward", timeout=30.0):
            loss = model(batch)

    If the block takes longer, this rank is interrupted, and all ranks restart in process. If it can't be interrupted,
    it is killed after the time between the wrapper's ``soft_timeout`` and ``hard_timeout``. In a section with a timeout
    the wrapper's own timeouts don't count. You can nest sections, and each open one is watched, up to 16. Without an
    agent a section does nothing.

    Args:
        name: for people; the first 48 bytes are kept.
        timeout: seconds; None for no limit of its own.

    Raises:
        ValueError: the timeout is not above 0.
    """

    __slots__ = ("_name", "_page", "_slot", "_timeout")

    def __init__(self, name: str, timeout: float | None = None) -> None:
        if timeout is not None and not timeout > 0:
            raise ValueError(f"section {name!r}: a timeout must be more than 0 seconds, not {timeout}")
        self._name = _words(name)
        self._timeout = timeout or 0.0
        self._slot = -1
        self._page = _page(os.getpid())

    def __enter__(self) -> Self:
        if _free:
            self._slot = _free.popleft()
            self._page.open_section(self._slot, next(_numbers), self._timeout, self._name)
        return self

    def __exit__(self, kind: object, error: BaseException | None, traceback: object) -> None:
        if self._slot >= 0:
            self._page.close_section(self._slot)
            _free.append(self._slot)
            self._slot = -1


@functools.cache
def _page(pid: int) -> ProgressPage:
    return worker_page(os.environ.get(INCARNATION, ""))


def forget_open_sections() -> None:
    """Free all slots after an interrupt, which may have hit a section between taking its slot and noting it."""
    _free.clear()
    _free.extend(range(MAX_SECTIONS))
