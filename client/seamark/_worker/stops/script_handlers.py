"""Watches the script's own handlers for signals that ask it to stop. This module imports no torch.

A flag that a handler sets must be in no snapshot, or the resumed script would stop at once. And a script that returns
because of that flag has not finished.
"""

from __future__ import annotations

import signal
import weakref
from collections.abc import Callable
from dataclasses import dataclass
from types import FrameType
from typing import Any, NamedTuple, Protocol

from seamark._base.patching import patch
from seamark._worker.activity.steps import STEPS
from seamark._worker.user_stops import is_job_interrupted, note_debugger_quit

STOP_SIGNALS = (signal.SIGTERM, signal.SIGINT, signal.SIGHUP, signal.SIGUSR1, signal.SIGUSR2)
PATIENCE = 100
"""If a handler sets no visible flag and more than this many steps follow, its signal was not a stop request."""

Flag = Callable[[], bool]
"""Returns whether a variable still has the value that a handler has given it."""


class FlagWatcher(Protocol):
    """Keeps variables that a signal handler sets out of snapshots."""

    def before_handler(self, handler: Any) -> Callable[[], list[Flag]]:
        """Returns a function to call after ``handler``, which excludes its changes from snapshots and returns them.

        Neither function may be compiled: the signal can come inside of ``torch.compile``.
        """


class Request(NamedTuple):
    """The latest delivery of a signal: the step in which it arrived, and the flags that its handler has set."""

    step: int
    flags: list[Flag]


WATCHERS: weakref.WeakSet[FlagWatcher] = weakref.WeakSet()
_requests: dict[int, Request] = {}


def install() -> None:
    """Patches ``signal`` to observe the handlers that the script installs.

    The script still gets its own unwrapped functions back.
    """
    set_handler, get_handler = signal.signal, signal.getsignal

    def watching_signal(signalnum: int, handler: Any) -> Any:
        # Seamark's handler calls the one that it has replaced.
        if str(getattr(handler, "__module__", "")).startswith("seamark."):
            return set_handler(signalnum, handler)
        is_watched = signalnum in STOP_SIGNALS and callable(handler) and handler is not signal.default_int_handler
        return _unwrapped(set_handler(signalnum, _Watched(handler) if is_watched else handler))

    patch(signal, "signal", watching_signal)
    patch(signal, "getsignal", lambda signalnum: _unwrapped(get_handler(signalnum)))


def stop_request() -> int:
    """The signal because of which the script may be stopping; 0 if there is none."""
    if signal.SIGTERM in _requests:
        return signal.SIGTERM
    if is_job_interrupted():
        return signal.SIGINT
    for number, (step, flags) in _requests.items():
        if any(is_set() for is_set in flags) if flags else STEPS.ended - step <= PATIENCE:
            return number
    return 0


def forget_requests() -> None:
    """Discards all stop requests except SIGTERM and Ctrl-C. Call it when a run reaches its last step."""
    note_debugger_quit(False)
    for number in _requests.keys() - {signal.SIGTERM}:
        del _requests[number]


@dataclass(frozen=True)
class _Watched:
    handler: Callable[[int, FrameType | None], object]

    def __call__(self, number: int, frame: FrameType | None, /) -> None:
        # Slurm and the agent both send it, and many handlers take a second one for an order to exit at once.
        if number == signal.SIGTERM and self in _got_sigterm:
            return
        _got_sigterm.extend([self] * (number == signal.SIGTERM))
        afterwards = [watcher.before_handler(self.handler) for watcher in list(WATCHERS)]
        _requests[number] = request = Request(STEPS.ended, _requests[number].flags if number in _requests else [])
        try:
            self.handler(number, frame)
        finally:
            request.flags.extend(flag for after in afterwards for flag in after())


_got_sigterm: list[_Watched] = []


def _unwrapped(handler: Any) -> Any:
    return handler.handler if isinstance(handler, _Watched) else handler
