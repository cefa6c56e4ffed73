"""Has the script's loggers write their points before a snapshot, because a resume does not repeat earlier steps."""

from __future__ import annotations

import contextlib
import inspect
import threading
import weakref
from collections.abc import Callable, Iterable

from seamark._base.job_settings import LOGGER_TIMEOUT
from seamark._base.logger_packages import is_logger_class
from seamark._worker.connection.notices import tell_user

Flush = Callable[[], object]

WITHOUT_OBJECT: list[Flush] = []
"""The flushes of loggers that a script uses through functions, so that no variable leads to them."""


class LoggerFlush:
    """Flushes those of ``things`` that belong to a logger and have a method ``flush``. It keeps none of them alive."""

    def __init__(self, things: Iterable[object]) -> None:
        things = list(things)
        kinds = set(filter(_can_flush, set(map(type, things))))
        self._loggers = [weakref.ref(thing) for thing in things if type(thing) in kinds]
        self._thread: threading.Thread | None = None

    def __call__(self) -> None:
        """Waits for the loggers, up to their time limit. One that has exceeded it delays no further snapshot."""
        if not (self._loggers or WITHOUT_OBJECT) or (self._thread and self._thread.is_alive()):
            return
        if not (seconds := LOGGER_TIMEOUT.read()):
            return
        self._thread = threading.Thread(target=self._flush, name="seamark-loggers", daemon=True)
        self._thread.start()
        self._thread.join(seconds)
        if self._thread.is_alive():
            tell_user(
                f"a logger has not written its points within {seconds:g} s ({LOGGER_TIMEOUT}). Snapshots go on without "
                "waiting for it, so a failure may leave a gap in its curves"
            )

    def _flush(self) -> None:
        for reference in self._loggers:
            # A logger may be freed, closed or without its server, and none of that concerns the training.
            with contextlib.suppress(Exception):
                reference().flush()  # type: ignore[attr-defined]
        for flush in WITHOUT_OBJECT:
            with contextlib.suppress(Exception):
                flush()


def _can_flush(kind: type) -> bool:
    has_flush = any(is_logger_class(base) and inspect.isfunction(vars(base).get("flush")) for base in kind.__mro__)
    return has_flush and bool(kind.__weakrefoffset__)
