"""Watches a running worker: its progress page, its death, and whether it hangs."""

from __future__ import annotations

from collections.abc import Callable
from typing import NamedTuple

from msgspec.structs import replace

from seamark._protocol.messages import IN_DEBUGGER, STOPPED, Stall
from seamark._worker.activity.progress import Activity, ProgressPage, Timeouts
from seamarkd.agent.actions.death_watch import DeathWatch, How
from seamarkd.agent.actions.effort import Computing
from seamarkd.agent.rules.hang import STOPPED_TIMEOUT, AttemptWatch, HangWatch, Reading, Verdict

EFFORT_PARTS = 20
SHORTEST = 0.5
"""Minimum seconds between samples of a worker's resource usage, which cost more than reading its progress page."""
LONGEST_WINDOW = 30.0
"""The most seconds over which the resource usage of a rank is averaged."""
LOCKED_AFTER = 2.0
"""Seconds without activity after which the worker's monitor thread, which runs once a second, counts as blocked."""
UNKNOWN_LINE = "an unknown line (native code holds the GIL)"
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
        self._computing = Computing(pid, page)
        self._look_at_effort = 0.0
        self._progress = (-1, -1)
        self._turn = (-1, 0.0)
        """The turn count of the worker's monitor thread, and when it last changed."""
        self._is_locked = False

    def arm(self) -> None:
        """Starts monitoring the canary threads currently listed in the worker's progress page."""
        self._death.arm()

    def look(self, now: float, given_up: int, stopped_timeout: float = STOPPED_TIMEOUT) -> Hang | None:
        """Returns a ``Hang`` if the worker hangs, otherwise None. Call this a few times per second.

        Args:
            now: the monotonic time in seconds.
            given_up: the last iteration that the job has aborted.
            stopped_timeout: how long the worker may be stopped by a signal; 0.0 for no limit.
        """
        state, page = self._death.state, self.page
        if page.turns != self._turn[0]:
            self._turn = page.turns, now
        self._is_locked = now - self._turn[1] >= LOCKED_AFTER
        is_aborted = 0 <= page.watched_iteration <= given_up
        worked = page.activity is not Activity.UNOBSERVED and self._computed(now, page.timeouts, is_aborted=is_aborted)
        reading = Reading.of(page, stopped=state == b"T", traced=state == b"t", worked=worked, given_up=given_up)
        activity = self._activity(reading.activity, state)
        reading = reading._replace(activity=activity, stopped_timeout=stopped_timeout)
        verdict = self._hang.look(now, reading) or self._attempt.look(now, page.in_hand)
        return Hang(reading.iteration, verdict, reading.timeouts.grace or GRACE) if verdict is not None else None

    def stall(self, rank: int) -> Stall | None:
        """Describes what the worker did at the last `look`, if it made no progress."""
        stall = self._hang.stall(rank, self.page.line, computes=self._computing.computes)
        if stall is None or not self._is_locked or stall.activity == IN_DEBUGGER:
            return stall
        # The signal that would show the line may crash a healthy process (``hang_stacks.py``).
        return replace(stall, line="" if stall.activity == STOPPED else UNKNOWN_LINE)

    def _activity(self, observed: Activity, state: bytes) -> Activity:
        """Corrects the worker's own observation, which is out of date while none of its threads can run Python."""
        if observed is Activity.UNOBSERVED or (not self._is_locked and state != b"t"):
            return observed
        if state == b"t" or observed is Activity.DEBUGGER:
            return Activity.DEBUGGER
        # torch releases the GIL while it waits for a collective or for the GPU.
        return Activity.ELSEWHERE

    def _computed(self, now: float, limits: Timeouts, *, is_aborted: bool) -> bool:
        progress = (self.page.pings, self.page.advances)
        interval = max(SHORTEST, limits.shortest / EFFORT_PARTS)
        if progress != self._progress:
            self._progress = progress
            self._computing.reset()
            self._look_at_effort = now + interval
        if now < self._look_at_effort:
            return False
        self._look_at_effort = now + interval
        # The slight work that counts in a wrapped function takes longer to show.
        window = limits.idle / EFFORT_PARTS if self.page.in_plain_loop else limits.idle
        window = min(LONGEST_WINDOW, window or LONGEST_WINDOW)
        return self._computing.has_worked(now, max(interval, window), is_locked=self._is_locked, is_aborted=is_aborted)

    def close(self) -> None:
        """Stops monitoring the worker and closes its progress page."""
        self._death.close()
        self.page.close()
