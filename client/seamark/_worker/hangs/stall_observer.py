"""Tells the agent what a rank in a tracked loop or a wrapped function does while it completes no step.

The thread that talks to the agent looks at the rank about once a second. As long as steps follow each other it only
measures them. After a few seconds without one, it writes to the progress page whether batches, forward passes or
collectives go on, at which line the main thread is, and whether it waits for other ranks or for a debugger's user.
"""

from __future__ import annotations

import os
from contextlib import suppress

from seamark._base.proc import stat_fields
from seamark._base.shown_paths import job_directory
from seamark._torch import gpu
from seamark._torch.distributed import collectives_issued, given_group_timeout
from seamark._torch.work_counts import ForwardProbe, batches_taken
from seamark._worker.activity.progress import Activity, ProgressPage, Timeouts
from seamark._worker.hangs.callstack import StackFrame, in_debugger, in_users_code, waits_for_ranks
from seamark._worker.hangs.stacks import helper_calls, main_calls
from seamark._worker.hangs.stall_timeouts import PAUSES, StallSettings, stall_timeouts
from seamark._worker.hangs.thread_times import name_gloo_threads
from seamark._worker.hangs.timeouts import GRACE, HARD, INTERRUPTED_AFTER

OBSERVED_AFTER, PROBED_AFTER = 1 / 30, 1 / 4
"""The fractions of the shortest timeout after which a stall is observed, and after which forward passes are, too."""
LONGEST_TURN = 3.0
"""The most seconds that count between two looks. A longer gap means that the process was stopped, which is no pause."""
LEAST_FAULTS = 100
"""The page faults between two looks that show an allocation. NUMA balancing causes a few in a thread that spins."""


class StallObserver:
    """Publishes the timeouts and the activity of one rank on its progress page.

    Args:
        page: the rank's progress page.
        settings: the timeouts of the hang rule that the user has set.
        of_wrapper: the wrapper's timeouts for this rank alone; None in a tracked loop outside the wrapper.
    """

    def __init__(self, page: ProgressPage, settings: StallSettings, of_wrapper: Timeouts | None = None) -> None:
        self._page = page
        self._settings = settings
        self._is_plain_loop = of_wrapper is None
        self._own_timeouts = of_wrapper or Timeouts(hard=HARD - INTERRUPTED_AFTER, grace=GRACE)
        self._forward = ForwardProbe()
        self._group_timeout = 0.0
        self._published = Timeouts()
        self._looked_at: float | None = None
        self._pings = self._signs = -1
        self._in_step = self._in_pause = 0.0
        """The seconds since the last step, and since the last progress of any kind."""
        self._counts: tuple[int, int, int] | None = None
        self._faults = self._ticks = 0

    def begin(self) -> None:
        """Publishes the timeouts of a loop or an iteration that starts now."""
        self._looked_at, self._pings, self._counts = None, self._page.pings, None
        self._in_step = self._in_pause = 0.0
        self._group_timeout = given_group_timeout()
        self._page.timeouts = self._published = self._timeouts()
        self._page.describe(Activity.ELSEWHERE, "")

    def rest(self) -> None:
        """Removes the hook on forward passes. Call it instead of `look` while no loop runs."""
        self._forward.disarm()

    def look(self, now: float) -> None:
        """Observes the rank once. Call it at regular intervals while the loop runs."""
        page = self._page
        turn = 0.0 if self._looked_at is None else min(now - self._looked_at, LONGEST_TURN)
        signs, self._signs, self._looked_at = self._signs, page.signs, now
        if page.activity is not Activity.DEBUGGER:
            self._in_step, self._in_pause = self._in_step + turn, self._in_pause + turn
        if (steps := page.pings - self._pings) > 0:
            PAUSES.add_step(self._in_step / steps)
            self._pings, self._in_step, self._counts = self._pings + steps, 0.0, None
            self._end_pause()
            page.describe(Activity.ELSEWHERE, "")
        elif self._in_step >= OBSERVED_AFTER * page.timeouts.shortest:
            # The script may destroy its process groups or its working directory at any moment.
            with suppress(OSError, RuntimeError):
                self._observe(has_run_python=signs != self._signs)
        # If the loop has just ended, the page may have the timeouts of a wrapped function.
        timeouts = self._timeouts()
        if timeouts != self._published and page.in_plain_loop == self._is_plain_loop:
            page.timeouts = self._published = timeouts

    def _end_pause(self) -> None:
        PAUSES.add_pause(self._in_pause)
        self._in_pause = 0.0
        self._forward.disarm()

    def _timeouts(self) -> Timeouts:
        chosen = stall_timeouts(self._settings, PAUSES, self._group_timeout, uses_gpu=gpu.is_used())
        return self._own_timeouts._replace(idle=chosen.idle, stepless=chosen.stepless, deadlock=chosen.deadlock)

    def _observe(self, *, has_run_python: bool) -> None:
        before, self._counts = self._counts, (batches_taken(), collectives_issued(), self._forward.passes)
        # A wrapped function creates its process groups after `begin`.
        self._group_timeout = max(self._group_timeout, given_group_timeout())
        name_gloo_threads()
        if before is not None and before != self._counts:
            self._page.advances += 1
            self._end_pause()
        elif self._in_pause >= PROBED_AFTER * self._page.timeouts.shortest:
            self._forward.arm()
        calls, helpers = main_calls(), helper_calls()
        is_blocked = self._is_blocked() and not has_run_python
        if in_debugger(calls) or any(map(in_debugger, helpers)):
            activity = Activity.DEBUGGER
        elif is_blocked and (waits_for_ranks(calls, helpers) or gpu.is_busy()):
            activity = Activity.COLLECTIVE
        else:
            activity = Activity.ELSEWHERE
        self._page.describe(activity, _line(calls))

    def _is_blocked(self) -> bool:
        """Whether the main thread has allocated no memory and used no CPU since the last call.

        With a GPU the CPU time does not count, because the driver spins while it waits.
        """
        fields = stat_fields(f"/proc/self/task/{os.getpid()}/stat")
        faults, ticks = int(fields[7]) + int(fields[9]), int(fields[11]) + int(fields[12])
        is_asleep, allocates = fields[0] == "S" and ticks == self._ticks, faults - self._faults >= LEAST_FAULTS
        self._faults, self._ticks = faults, ticks
        return not allocates and (is_asleep or gpu.is_used())


def _line(calls: list[StackFrame]) -> str:
    with suppress(OSError, IndexError):
        return in_users_code(calls)[0].told(job_directory())
    return ""
