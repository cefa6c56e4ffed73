"""``seamark.section``: a named block of training code with a timeout.

It writes to the progress page, which the agent reads, and costs a few memory writes.
"""

from __future__ import annotations

import functools
import itertools
import os
from collections import deque
from typing import Self

from seamark._base.environment import INCARNATION
from seamark._worker.activity.canaries import worker_page
from seamark._worker.activity.progress import MAX_SECTIONS, ProgressPage, name_words

_numbers = itertools.count(1)
_free: deque[int] = deque(range(MAX_SECTIONS))
_words = functools.lru_cache(maxsize=1_024)(name_words)


class section:  # noqa: N801 - it reads as a statement, like contextlib.suppress
    """A context manager that applies a timeout to a section of the training code::

        with seamark.section("forward", timeout=30.0):
            loss = model(batch)

    If the block exceeds its timeout, this rank is interrupted and all ranks restart in process. A rank that cannot be
    interrupted is killed after a further ``hard_timeout - soft_timeout``, as set on the wrapper. The wrapper's own
    timeouts do not apply inside a section that has a timeout. Sections can be nested, and up to 16 open sections are
    monitored. Without an agent, a section has no effect.

    Args:
        name: a human-readable label, truncated to 48 bytes.
        timeout: the limit in seconds, or None if the section has no limit of its own.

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
    """Frees all section slots after an interrupt, which may arrive between acquiring a slot and recording it."""
    _free.clear()
    _free.extend(range(MAX_SECTIONS))
