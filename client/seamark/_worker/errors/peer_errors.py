"""Delays an error that only reports a lost peer, so that the terminal shows the error that has caused it."""

from __future__ import annotations

import functools
import os
import sys
import time
from types import TracebackType

from seamark._worker.errors.error_report import is_communication_error
from seamark._worker.stops import preemption

PEER_PATIENCE = 2.0
"""Seconds by which a rank delays an error that merely reports a lost peer."""
POLL_INTERVAL = 0.01


def hold_back_errors_about_peers() -> None:
    """Installs an excepthook that delays the exit after an error such as "connection closed by peer".

    The rank that has caused it is then reported first, and the restart ends this one before it prints a traceback
    that would only mislead. If no restart comes, the error is a cause of its own, and is printed.
    """
    _install_once(os.getpid())


@functools.cache
def _install_once(pid: int) -> None:
    print_error = sys.excepthook

    def excepthook(kind: type[BaseException], error: BaseException, frames: TracebackType | None) -> None:
        if os.getpid() == pid and is_communication_error(error):
            deadline = time.monotonic() + PEER_PATIENCE
            while time.monotonic() < deadline:
                if preemption.has_sigterm():
                    return
                time.sleep(POLL_INTERVAL)
        print_error(kind, error, frames)

    sys.excepthook = excepthook
