"""Ends an attempt whose resume is wrong.

The process ends as after a kill, because a script's ``finally`` and exit handlers may save the wrong weights. Only a
script that calls ``track`` without an agent gets an exception, since it may run in an interpreter that has to live on.
"""

from __future__ import annotations

import contextlib
import os
import sys
import time
from typing import NoReturn

from seamark._base.environment import ADDRESS, ALONE, AUTO_RESUME, RESTART_ALL_EXIT_CODE
from seamark._base.exceptions import ABORT_EXIT_CODE, RestartAbort, system_exit
from seamark._protocol.messages import ResumeVerdict
from seamark._worker.connection.notices import abort_job, print_line, report_verdict
from seamark._worker.stops.preemption import EXIT_CODE, has_sigterm

PATIENCE = 10.0
"""The seconds for which a rank waits for the coordinator to end it, before it asks for the restart by its exit code."""


def restart(fall: ResumeVerdict, *, reports: bool, can_raise: bool) -> NoReturn:
    """Has all processes of the job start again. One rank ``reports`` the ``fall`` that is the reason."""
    _flush()
    if reports:
        report_verdict(fall)
    if reports and not has_daemons():
        print_line("the script has to start again for that. If its launcher does not restart it, run it again")
    deadline = time.monotonic() + PATIENCE
    while has_daemons() and not has_sigterm() and time.monotonic() < deadline:
        time.sleep(0.05)
    code = EXIT_CODE if has_sigterm() else RESTART_ALL_EXIT_CODE
    if can_raise and _wants_exception():
        raise system_exit(code)
    _exit(code)


def stop(abort: RestartAbort, *, can_raise: bool) -> NoReturn:
    """Ends the job with exit code 3."""
    _flush()
    if can_raise and _wants_exception():
        raise abort
    abort_job(abort)
    _exit(ABORT_EXIT_CODE)


def _exit(code: int) -> NoReturn:
    os._exit(code)


def has_daemons() -> bool:
    """Returns whether `restart` is sure to be followed by another attempt, and counts toward no limit."""
    return ADDRESS in os.environ and ALONE not in os.environ


def _wants_exception() -> bool:
    return ADDRESS not in os.environ and AUTO_RESUME not in os.environ


def _flush() -> None:
    for stream in (sys.stdout, sys.stderr):
        with contextlib.suppress(OSError, ValueError, AttributeError):
            stream.flush()
