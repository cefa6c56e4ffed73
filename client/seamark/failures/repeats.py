"""Marks exceptions caused by the training function itself, which recur unless the function makes progress."""

from __future__ import annotations

import re

from seamark.failures.exceptions import causes

_AFTER = re.compile(r"raised after \d+ steps?")


def may_pass(error: BaseException) -> bool:
    """Returns whether ``error`` may stem from a temporary outage, for example of a data server.

    Such an error repeats identically until the outage is over.
    """
    return any(isinstance(cause, ConnectionError | TimeoutError) for cause in causes(error))


def after(steps: int) -> str:
    """Returns the line appended to an exception's text to mark it as caused by the training function itself."""
    return f"raised after {steps} {'step' if steps == 1 else 'steps'}"


def is_own(text: str) -> bool:
    """Whether the text of an exception ends with the line from ``after``."""
    return _AFTER.fullmatch(text.rpartition("\n")[2]) is not None
