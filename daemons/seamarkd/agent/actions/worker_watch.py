"""Watches a living worker: its progress page, its death, and whether it hangs."""

from __future__ import annotations

from collections.abc import Callable
from typing import NamedTuple

from seamark._worker.progress import Phase, ProgressPage, Timeouts
from seamarkd.agent.actions.death_watch import DeathWatch, How
from seamarkd.agent.actions.effort import Effort
from seamarkd.agent.rules.hang import AttemptWatch, HangWatch, Reading, Verdict

EFFORT_PARTS = 20
SHORTEST = 0.5
"""Seconds between two looks at what a worker uses. They cost more than reading its page."""
GRACE = 5.0
"""Seconds between SIGTERM and SIGKILL for a worker that has set no time of its own."""


class Hang(NamedTuple):
    """A worker hangs.

    Attributes:
        iteration: the worker's iteration.
        verdict: what to do.
        grace: seconds between SIGTERM and SIGKILL.
    """

    iteration: int
    verdict: Verdict
    grace: float


class WorkerWatch:
    """Watches one worker.

    Args:
        pid, pidfd: its process; the watch keeps a duplicate of the descriptor.
        page: its progress page, which ``close`` closes.
        on_dying: called in the event loop once the worker is sure to die, with the first sign and its time (monotonic
            seconds). Not called if the exit status comes as early, or if the rank assignment has dropped the worker.
        attempt_timeout: for how many seconds the worker may work on one shard; 0.0 is no timeout.

    Raises:
        OSError: there is no free file descriptor.
    """

    def __init__(
        self,
        pid: int,
        pidfd: int,
        page: ProgressPage,
        on_dying: Callable[[How, float], None],
        attempt_timeout: float = 0.0,
    ) -> None:
        def dying(how: How, at: float) -> None:
            # After "pidfd" the exit status follows at once, and says more.
            if how != "pidfd" and not page.discarded:
                on_dying(how, at)

        self.page = page
        self._hang = HangWatch()
        self._attempt = AttemptWatch(attempt_timeout)
        self._death = DeathWatch(pid, pidfd, page, dying)
        self._effort = Effort(pid, page)
        self._look_at_effort = 0.0
        self._pings = -1

    def arm(self) -> None:
        """Watches the worker's canary threads, if the page names them by now."""
        self._death.arm()

    def look(self, now: float, given_up: int) -> Hang | None:
        """Whether the worker hangs. Call it a few times a second.

        Args:
            now: seconds.
            given_up: the last iteration that its job has given up.
        """
        state = self._death.state
        worked = self._worked(now, self.page.timeouts)
        reading = Reading.of(self.page, stopped=state == b"T", traced=state == b"t", worked=worked, given_up=given_up)
        verdict = self._hang.look(now, reading) or self._attempt.look(now, self.page.in_hand)
        return Hang(reading.iteration, verdict, reading.timeouts.grace or GRACE) if verdict is not None else None

    def _worked(self, now: float, limits: Timeouts) -> bool:
        pings, self._pings = self._pings, self.page.pings
        if not limits.idle or self.page.phase is not Phase.WORKING or now < self._look_at_effort:
            return False
        self._look_at_effort = now + max(SHORTEST, limits.idle / EFFORT_PARTS)
        # A worker that takes steps works: no need to look further.
        return pings == self._pings and self._effort.has_worked(now)

    def close(self) -> None:
        """Closes its descriptors."""
        self._death.close()
        self.page.close()
