"""Watches a running worker: its progress page, its death, and whether it hangs."""

from __future__ import annotations

from collections.abc import Callable
from typing import NamedTuple

from seamark._worker.progress import Phase, ProgressPage, Timeouts
from seamarkd.agent.actions.death_watch import DeathWatch, How
from seamarkd.agent.actions.effort import Effort
from seamarkd.agent.rules.hang import AttemptWatch, HangWatch, Reading, Verdict

EFFORT_PARTS = 20
SHORTEST = 0.5
"""Minimum seconds between samples of a worker's resource usage, which cost more than reading its progress page."""
GRACE = 5.0
"""Default seconds between SIGTERM and SIGKILL, used if the worker has not set a grace period."""


class Hang(NamedTuple):
    """A detected hang of a worker.

    Attributes:
        iteration: the worker's iteration.
        verdict: what to do.
        grace: seconds between SIGTERM and SIGKILL.
    """

    iteration: int
    verdict: Verdict
    grace: float


class WorkerWatch:
    """Monitors one worker for death and hangs.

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
        """Starts monitoring the canary threads currently listed in the worker's progress page."""
        self._death.arm()

    def look(self, now: float, given_up: int) -> Hang | None:
        """Returns a ``Hang`` if the worker hangs, otherwise None. Call this a few times per second.

        Args:
            now: the monotonic time in seconds.
            given_up: the last iteration that the job has aborted.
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
        """Stops monitoring the worker and closes its progress page."""
        self._death.close()
        self.page.close()
