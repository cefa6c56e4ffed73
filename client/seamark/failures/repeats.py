"""Whether an exception is the function's own, so that it comes again unless the function gets further."""

from __future__ import annotations

import re

from seamark.failures.exceptions import causes

_AFTER = re.compile(r"raised after \d+ steps?")


def may_pass(error: BaseException) -> bool:
    """Whether this may be an outage, for example of a data server: it repeats exactly until the outage is over."""
    return any(isinstance(cause, ConnectionError | TimeoutError) for cause in causes(error))


def after(steps: int) -> str:
    """The last line in the text of an exception that is the function's own."""
    return f"raised after {steps} step{'s' * (steps != 1)}"


def is_own(text: str) -> bool:
    """Whether the text of an exception ends with the line from ``after``."""
    return _AFTER.fullmatch(text.rpartition("\n")[2]) is not None
