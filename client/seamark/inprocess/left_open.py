"""Closes resources that a wrapped function leaks after a failure, so that they don't accumulate across restarts."""

from __future__ import annotations

import gc
import logging
import sys
import threading
from collections.abc import Iterable, Iterator
from typing import Any

from seamark._worker.hangs.timeouts import call_within

log = logging.getLogger("seamark.inprocess.wrapper")

Attached = tuple[logging.Logger, logging.Handler]

_WRITERS = ("torch.utils.tensorboard.writer", "tensorboardX.writer")
_CLOSE_TIMEOUT = 5.0


class LeftOpen:
    """Tracks the log handlers, TensorBoard writers and child processes leaked by one call of a wrapped function."""

    def __init__(self) -> None:
        self._handlers = set(attached_handlers())
        """All log handlers at the start of this iteration."""
        self._not_ours = set(self._handlers)
        self._named = {child.pid for child in _children()}

    def after_fault(self) -> None:
        """Close the TensorBoard writers. Call this while the frames of the function exist."""
        self.after_setup()
        self._handlers = set(attached_handlers())
        writers = _open_writers()
        if writers:
            log.info("closing %d TensorBoard writers that the function has left open", len(writers))
            try:
                call_within(
                    _CLOSE_TIMEOUT, "closing TensorBoard writers", lambda: [writer.close() for writer in writers]
                )
            except Exception as error:
                # Training continues without them, for example if their disk is full.
                log.warning("TensorBoard writers stay open: %s", error)

    def name_processes(self) -> None:
        """Warns once about each child process that the function left running.

        Call it after the function's objects have been freed.
        """
        for child in _children():
            if child.pid not in self._named:
                self._named.add(child.pid)
                log.warning("the function has left process %s (%s) running", child.pid, child.name)

    def after_setup(self) -> None:
        """Closes old log handlers that the restarted function has added again, to avoid duplicate log lines."""
        now = attached_handlers()
        added = [thing for thing in now if thing not in self._handlers]
        older = [thing for thing in now if thing in self._handlers and thing not in self._not_ours]
        for logger, handler in replaced(older, added):
            logger.removeHandler(handler)
            if any(handler is other for _, other in attached_handlers()):
                continue
            try:
                handler.close()
            except Exception as error:
                # It can't write its last lines, for example if its disk is full.
                log.warning("closing a log handler of an earlier iteration: %s", error)


def attached_handlers() -> list[Attached]:
    """All log handlers of this process, with their loggers."""
    loggers = [logging.root, *logging.root.manager.loggerDict.values()]
    return [
        (logger, handler) for logger in loggers if isinstance(logger, logging.Logger) for handler in logger.handlers
    ]


def replaced(older: Iterable[Attached], added: Iterable[Attached]) -> Iterator[Attached]:
    """The older handlers that write to the same place, for the same logger, as one that was added."""
    places = {(logger, _place(handler)) for logger, handler in added}
    return (opened for opened in older if _place(opened[1]) is not None and (opened[0], _place(opened[1])) in places)


def _place(handler: logging.Handler) -> object:
    """Returns a key that identifies the handler's destination, or None if the destination is unknown."""
    if isinstance(handler, logging.FileHandler):
        return type(handler), handler.baseFilename
    if isinstance(handler, logging.StreamHandler):
        return type(handler), id(handler.stream)
    return None


def _open_writers() -> list[Any]:
    # Looking through all objects takes long, so first look for the thread that each writer has.
    if not any(type(thread).__module__.startswith("tensorboard") for thread in threading.enumerate()):
        return []
    kinds = tuple(sys.modules[name].SummaryWriter for name in _WRITERS if name in sys.modules)
    return [thing for thing in gc.get_objects() if issubclass(type(thing), kinds)]


def _children() -> list[Any]:
    multiprocessing = sys.modules.get("multiprocessing")
    return multiprocessing.active_children() if multiprocessing else []
