"""Which faults are exceptions of the script, and say nothing about the host on which they were raised."""

from __future__ import annotations

import re
from collections.abc import Iterable

from seamark._protocol import cause_codes
from seamark._protocol.messages import Cause
from seamarkd.common.detectors import is_bad_step
from seamarkd.common.hardware_signs import sign_in_cause

_MAY_PASS = re.compile(
    r"(Connection\w*Error|Timeout(Error)?|BrokenPipeError|Dist(Backend|Network|Store)Error)(: |$)|gloo/transport"
)


def is_script_error(cause: Cause) -> bool:
    """Whether this is an exception, in a wrapped function or at the end of a process, that points at no hardware."""
    is_raised = cause.kind == "exception" or (cause.kind == "exit" and cause.code in cause_codes.OF_EXCEPTIONS)
    return is_raised and not sign_in_cause(Cause(kind="exception", text=cause.text))


def comes_again(cause: Cause, log_tail: Iterable[str]) -> bool:
    """Whether a process died of a script exception that is not transient, and so will recur.

    The log also names the exceptions from which it was raised. Bad steps have limits of their own.
    """
    return is_script_error(cause) and not is_bad_step(cause) and not any(map(_MAY_PASS.search, [cause.text, *log_tail]))
