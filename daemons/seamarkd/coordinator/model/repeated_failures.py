"""Detects that a job's wrapped function always fails in the same way, without a new checkpoint in between.

The cause may be in the memory of the processes, which a restart in process keeps. So after the third equal failure all
processes are restarted. If the function still fails in the same way, the job ends. A failure that only reports a lost
peer does not count.
"""

from __future__ import annotations

from typing import Literal

from msgspec import Struct

from seamark.failures.backoff import SHORT_LIFE
from seamark.failures.repeats import way
from seamarkd.lighthouse.iteration import SESSION_STRIDE

SAME_FAILURES = 3
"""Equal failures in a row after which all processes are restarted."""


class RepeatedFailures(Struct):
    """The latest equal failures in a row.

    Attributes:
        way: a text that equal failures share.
        iterations: the iterations that they ended.
        since: when the first of them happened.
        restarted_after: the iteration after which all processes were restarted because of them; -1 for none.
        hopeless: the failure came again after that restart.
    """

    way: str = ""
    iterations: list[int] = []
    since: float = 0.0
    restarted_after: int = -1
    hopeless: bool = False

    def checkpointed(self, at: float) -> None:
        """A checkpoint was written at this time. Later failures are at another step."""
        if at > self.since:
            self._begin("", at)

    def failed(
        self, now: float, iteration: int, text: str, lasted: float, *, steps: bool
    ) -> Literal["", "restart", "end"]:
        """Says what to do about a failure: restart all processes, end the job, or nothing special.

        Args:
            now: seconds.
            iteration: the iteration that it ended.
            text: of the failure.
            lasted: seconds since the iteration began.
            steps: the job reports steps. Without them, an iteration that ran for long counts as progress.
        """
        before = self.restarted_after
        same_processes = before >= 0 and iteration // SESSION_STRIDE == before // SESSION_STRIDE
        if same_processes or (self.iterations and iteration <= self.iterations[-1]):
            # A late report about the processes before the restart, or about another rank in the same iteration.
            return ""
        found = way(text) if steps or lasted < SHORT_LIFE else ""
        if not found or found != self.way:
            self._begin(found, now)
        self.iterations = [*self.iterations, iteration]
        if self.restarted_after >= 0:
            self.hopeless = True
            return "end"
        if not found or len(self.iterations) < SAME_FAILURES:
            return ""
        self.restarted_after = iteration
        return "restart"

    def _begin(self, way: str, now: float) -> None:
        self.way, self.iterations, self.since, self.restarted_after, self.hopeless = way, [], now, -1, False
