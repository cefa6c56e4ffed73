"""When another restart would not help a job. There are three limits:

- The budget: so many restarts within a rolling hour without a new checkpoint.
- A mistake in the script: the job fails at each start in the same way.
- The wrapped function always fails in the same way, without a new checkpoint in between. The cause may be in the memory
  of the processes, which a restart in process keeps. So after the third equal failure all processes are restarted. If
  the function still fails in the same way, the job ends. A failure that only reports a lost peer does not count.
"""

from __future__ import annotations

import math
import re
from collections import deque
from collections.abc import Iterable, Sequence
from typing import Literal

from msgspec import Struct, field

from seamark.failures.backoff import SHORT_LIFE
from seamark.failures.repeats import way
from seamarkd.common.jobs import SESSION_STRIDE
from seamarkd.common.worker_exits import exception_in

WINDOW = 3_600.0
AGAIN = "twice in the same way, before any rank had made a step"
MISTAKE = "by a mistake that a restart can't correct"
WRONG_USE = re.compile(r"^seamark\.inprocess\.exceptions\.(RestartError|MissingEnvironmentError): ")
"""Exceptions of the client library about its wrong use by the script."""
SAME_FAILURES = 3
"""Equal failures in a row after which all processes are restarted."""


class RestartBudget:
    """The restarts that a job has left.

    Args:
        limit: restarts allowed within the window.
        spent: times of earlier restarts, the oldest first.
        window: seconds for which a restart counts.
    """

    def __init__(self, limit: int, spent: Iterable[float] = (), window: float = WINDOW) -> None:
        self.limit = limit
        self._window = window
        self._spent: deque[float] = deque(spent, maxlen=limit + 1)

    @property
    def spent(self) -> list[float]:
        """Times of the restarts that may still count, the oldest first."""
        return list(self._spent)

    def remaining(self, now: float) -> int:
        """The number of restarts left now."""
        while self._spent and now - self._spent[0] >= self._window:
            self._spent.popleft()
        return max(0, self.limit - len(self._spent))

    def spend(self, now: float) -> bool:
        """Counts a restart. False if none is left."""
        if self.remaining(now) == 0:
            return False
        self._spent.append(now)
        return True

    def renew(self, until: float = math.inf) -> bool:
        """Forgets restarts before a checkpoint at time ``until``, by default now. False if there were none."""
        before = len(self._spent)
        while self._spent and self._spent[0] <= until:
            self._spent.popleft()
        return len(self._spent) < before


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
