"""The kinds of ``RestartAbort`` with which Seamark itself ends a job. Each has its own code in ``AbortJob``."""

from __future__ import annotations

from seamark._base.exceptions import RestartAbort


class RunRefused(RestartAbort):
    """Aborts a job that the same command could not start either, such as one whose saved state does not fit.

    Args:
        reason: a human-readable explanation.
        options: the words that ``reason`` suggests adding to ``seamark run``.
    """

    def __init__(self, reason: str = "", options: tuple[str, ...] = ()) -> None:
        super().__init__(reason)
        self.options = options


class StoppedAsDifferent(RestartAbort):
    """Aborts a job with ``--stop-if-different`` whose resumed run differs."""


class BucketAbort(RestartAbort):
    """Aborts a job because its own bucket does not answer. The same command may succeed later."""
