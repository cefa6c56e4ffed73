"""Components for ``Wrapper(finalize=...)``, which cleans up after a failure has ended the function.

The process groups are already destroyed then. If it raises, this rank leaves the job.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from datetime import timedelta
from typing import Any

from seamark._worker.hangs.timeouts import call_within, seconds
from seamark.inprocess.base import Component
from seamark.inprocess.state import State


class Finalize(Component):
    """The base class of components that clean up after a failure."""


class ThreadedFinalize(Finalize):
    """Calls a function on another thread, with a time limit (as in NVRx).

    Args:
        timeout: seconds, or a ``timedelta``.
        fn: called with ``args`` and ``kwargs``.

    Raises:
        ValueError: the timeout is not above 0.
    """

    def __init__(
        self,
        timeout: float | timedelta,
        fn: Callable[..., object],
        args: tuple[Any, ...] = (),
        kwargs: Mapping[str, Any] | None = None,
    ) -> None:
        self._timeout = seconds(timeout)
        self._function = lambda: fn(*args, **(kwargs or {}))

    def __call__(self, state: State) -> State:
        """Call the function, and return the state.

        Raises:
            TimeoutError: the function takes too long.
        """
        call_within(self._timeout, "finalize", self._function)
        return state
