"""Marks exceptions caused by the training function itself, which recur unless the function makes progress."""

from __future__ import annotations

from seamark._failures.exceptions import causes


def may_pass(error: BaseException) -> bool:
    """Returns whether ``error`` may stem from a temporary outage, for example of a data server.

    Such an error repeats identically until the outage is over.
    """
    return any(isinstance(cause, ConnectionError | TimeoutError) for cause in causes(error))
