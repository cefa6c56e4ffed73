"""Detects mistakes in a script: the job fails at each start in the same way, so another start would not help."""

from __future__ import annotations

import re
from collections.abc import Sequence

from msgspec import Struct, field

from seamark.failures.backoff import SHORT_LIFE
from seamarkd.common.worker_exits import exception_in

AGAIN = "twice in the same way, before any rank had made a step"
MISTAKE = "by a mistake that a restart can't correct"
WRONG_USE = re.compile(r"^seamark\.inprocess\.exceptions\.(RestartError|MissingEnvironmentError): ")
"""Exceptions of the client library about its wrong use by the script."""


class StartupFailures(Struct):
    """The exceptions that ended the latest two starts of a job.

    Attributes:
        generation, at: the latest start, and when its first process ran.
        error: the exception that ended it before any rank had made a step; empty for none.
        before: the same for the start before it.
        replaced_members: by member that was replaced alone: when, and the exception that ended its process.
    """

    generation: int = -1
    at: float = 0.0
    error: str = ""
    before: str = ""
    replaced_members: dict[str, tuple[float, str]] = field(default_factory=dict)

    def begin(self, now: float, generation: int) -> None:
        """A process of this generation runs."""
        if generation > self.generation:
            self.generation, self.at = generation, now
            self.before, self.error = self.error, ""
            self.replaced_members.clear()

    def failed(self, now: float, status: int, log_tail: Sequence[str]) -> str:
        """A process has ended with this status before any rank has made a step.

        Returns:
            Why another start would not help, as the end of a sentence; empty if it may help.
        """
        error = exception_in(log_tail) if status > 0 else ""
        if WRONG_USE.match(error):
            return MISTAKE
        # A later failure may have another cause, also in a script that never calls ``ping()``.
        if now - self.at < SHORT_LIFE:
            self.error = self.error or error
        return AGAIN if self.error and self.error == self.before else ""

    def replaced(self, now: float, member: str, status: int, log_tail: Sequence[str]) -> str:
        """The same as ``failed``, for a process that was replaced alone."""
        error = exception_in(log_tail) if status > 0 else ""
        if WRONG_USE.match(error):
            return MISTAKE
        started, before = self.replaced_members.get(member, (self.at, ""))
        if now - started >= SHORT_LIFE:
            error = ""
        self.replaced_members[member] = now, error
        return AGAIN if error and error == before else ""
