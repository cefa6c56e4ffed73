"""Keeps an error in the hooks of ``--auto-resume`` from ending a healthy run.

After the first one, the process takes no further snapshot, because that could be incomplete. It still takes part in the
ranks' votes, so the others don't wait for it. This module imports no torch.
"""

from __future__ import annotations

import contextlib
import os
import signal
import sys
import textwrap
import traceback
from collections.abc import Iterator
from contextlib import AbstractContextManager
from typing import cast

from seamark._base.aborts import RunRefused
from seamark._base.environment import AUTO_RESUME, REQUIRE_RESUME, SKIP_STEPS
from seamark._base.shortening import NOTE_IN_LOG, UNPROTECTED, shortened
from seamark._protocol.messages.advice import NOT_PROTECTED
from seamark._worker.activity.steps import STEPS
from seamark._worker.connection.notices import abort_job, tell_user
from seamark._worker.stops.drill_stage import call_off_drill

LONGEST_ERROR = 200

_has_failed = False


class Unsupported(Exception):
    """Raised when a run can't be snapshotted. The message is shown to the user after the word "because"."""


def has_failed() -> bool:
    """Whether a hook has had an error in this process."""
    return _has_failed


def tell_unprotected(text: str) -> None:
    """Warns that a run gets no snapshots. With ``--require-resume``, raises RestartAbort to end the job instead."""
    if REQUIRE_RESUME in os.environ:
        refusal = RunRefused(f"--require-resume has stopped the job. Without that option, it would warn: {text}")
        abort_job(refusal)
        raise refusal
    tell_user(UNPROTECTED + text + ". --skip-steps has no effect" * (SKIP_STEPS in os.environ), code=NOT_PROTECTED)
    call_off_drill("the run is not protected")


def contained(*passing: type[Exception]) -> AbstractContextManager[list[Exception], bool]:
    """Under ``--auto-resume``, suppresses an internal error in the block and appends it to the yielded list.

    Code that runs at every step enters the block only in an ``except`` clause and re-raises there, because ``try`` has
    no overhead.

    Args:
        passing: exception types that are real job failures and must propagate. A block with a collective passes
            RuntimeError, which torch raises for a dead peer.
    """
    # With this type, mypy knows that the code after the block can be reached.
    return cast("AbstractContextManager[list[Exception], bool]", _contained(passing))


@contextlib.contextmanager
def _contained(passing: tuple[type[Exception], ...]) -> Iterator[list[Exception]]:
    global _has_failed
    errors: list[Exception] = []
    try:
        yield errors
    except Exception as error:
        if AUTO_RESUME not in os.environ or isinstance(error, passing) or _is_of_script(error):
            raise
        errors.append(error)
        if not _has_failed:
            _has_failed = True
            STEPS.wake()
            _report(error)


def _is_of_script(error: Exception) -> bool:
    """Returns whether ``error`` came from the script's signal handlers or GPU kernels rather than from a hook.

    Such errors are raised wherever the main thread happens to be.
    """
    handlers = map(signal.getsignal, signal.valid_signals())
    codes = {getattr(getattr(handler, "func", handler), "__code__", None) for handler in handlers}
    return "CUDA error" in str(error) or any(
        frame.f_code in codes for frame, _ in traceback.walk_tb(error.__traceback__)
    )


def _report(error: Exception) -> None:
    with contextlib.suppress(OSError, ValueError):
        # With this prefix, ``seamark run`` keeps the lines off the terminal.
        sys.stderr.write(textwrap.indent("".join(traceback.format_exception(error)), NOTE_IN_LOG))
    summary = shortened(" ".join(f"{type(error).__name__}: {error}".split()), LONGEST_ERROR)
    tell_unprotected(
        f"auto-resume has had an internal error ({summary}). The training continues without further snapshots: after "
        "a failure it resumes from the last one, or from the start if there is none. Please report the traceback, "
        "which seamark logs shows"
    )
