"""An NVRx-compatible ``RankMonitorClient``, which reports heartbeats and sections to the node's agent.

    import seamark.fault_tolerance as fault_tolerance

Within a function under ``seamark.Wrapper``, only the wrapper's timeouts apply, and a hanging job restarts in process.
Without the wrapper, NVRx's default timeouts or the calculated ones apply, and the agent kills a rank that hangs.
"""

from __future__ import annotations

import os
import sys
import time
from collections.abc import Collection, Mapping
from typing import Any

from seamark._base.environment import WorkerEnvironment
from seamark._base.exceptions import MissingEnvironmentError
from seamark._base.ignored_arguments import ignore
from seamark._worker.activity.canaries import worker_page
from seamark._worker.activity.progress import Phase, ProgressPage, Timeouts
from seamark._worker.activity.sections import section
from seamark._worker.connection.notices import tell_user
from seamark._worker.hangs.calculated_timeouts import (
    FIRST,
    NEXT,
    Durations,
    HeartbeatTimeouts,
    Kind,
    SectionTimeouts,
    from_checkpoint,
    largest,
    section_kind,
    timeouts_for,
    to_checkpoint,
)

FIRST_HEARTBEAT = 3_600.0
"""The default timeout for the first heartbeat, in seconds."""
NEXT_HEARTBEAT = 2_700.0
"""The default timeout between two heartbeats, in seconds."""
GRACE = 5.0
"""Seconds between SIGTERM and SIGKILL."""
NEVER = 1e9

NO_LIMIT_OUT_OF_SECTION = (
    "RankMonitorClient does not limit the time between two sections, unlike NVRx: to detect a hang there, put that "
    "code into a section, too, or send heartbeats"
)
TOO_EARLY = (
    "RankMonitorClient has measured too few heartbeats or sections since the script loaded its checkpoint, so it "
    "calculates no timeouts now: a hang may last until the default timeout (45 minutes for heartbeats, no limit for "
    "sections)"
)
WRAPPED = (
    "the timeouts that RankMonitorClient has calculated do not apply within a wrapped function: use "
    "Wrapper(timeout_safety_factor=5.0)"
)


class RankMonitorClientError(Exception):
    """Raised when `RankMonitorClient` methods are called in the wrong order or outside a job."""


class RankMonitorClient:
    """Reports the progress of this rank. Create it in each rank, and call ``init_workload_monitoring`` first."""

    def __init__(self) -> None:
        self._page: ProgressPage | None = None
        self._sections: dict[str, section] = {}
        self._durations = Durations(time.monotonic())
        self._calculated: dict[Kind, float] = {}
        """The timeouts that were calculated or loaded."""
        self._has_sections = self._has_heartbeats = False
        self._is_resumed = False
        """Whether the script has called ``load_state_dict``."""

    @property
    def is_initialized(self) -> bool:
        """Whether the agent watches this rank for hangs."""
        return self._page is not None

    @property
    def hb_timeouts(self) -> HeartbeatTimeouts:
        """The heartbeat timeouts. They apply outside a wrapped function."""
        first = max(FIRST_HEARTBEAT, self._calculated.get(FIRST, 0.0))
        return HeartbeatTimeouts(first, self._calculated.get(NEXT, NEXT_HEARTBEAT), NEXT in self._calculated)

    @property
    def section_timeouts(self) -> SectionTimeouts:
        """The calculated timeouts of the sections. They apply outside a wrapped function."""
        return SectionTimeouts({name: limit for (kind, name), limit in self._calculated.items() if kind == "section"})

    def init_workload_monitoring(self, num_warmup_iters: int | None = None) -> None:
        """Starts hang monitoring for this rank.

        Args:
            num_warmup_iters: accepted for compatibility and ignored.

        Raises:
            RankMonitorClientError: monitoring has already started, or this process was not started by Seamark.
        """
        if self._page is not None:
            raise RankMonitorClientError("init_workload_monitoring() was called before: call it once")
        if num_warmup_iters is not None:
            ignore("RankMonitorClient", "num_warmup_iters")
        try:
            worker = WorkerEnvironment.read(os.environ)
        except MissingEnvironmentError as error:
            raise RankMonitorClientError(str(error)) from None
        self._page = worker_page(worker.incarnation)
        self._durations = Durations(time.monotonic())
        self._has_sections = self._has_heartbeats = False
        self._set_timeouts()
        if not self._page.wrapped:
            self._page.enter(Phase.WORKING)

    def shutdown_workload_monitoring(self) -> None:
        """Stops hang monitoring for this rank and closes all open sections. Repeated calls do nothing."""
        if self._page is not None:
            self.end_all_sections()
            if not self._page.wrapped:
                self._page.enter(Phase.OUTSIDE)
            self._page = None

    def send_heartbeat(self) -> None:
        """Sends a heartbeat to report that a training step has run. This takes microseconds."""
        self._watched().ping()
        self._durations.heartbeat(time.monotonic())
        if not self._has_heartbeats:
            self._has_heartbeats = True
            self._set_timeouts()

    def start_section(self, section: str) -> None:
        """Open a section. Sections may overlap, but each name can be open only once."""
        page = self._watched()
        if section in self._sections:
            raise RankMonitorClientError(f"section {section!r} is open already: call end_section first")
        if not self._has_sections:
            self._has_sections = True
            self._set_timeouts()
        kind = section_kind(section)
        self._durations.begin(kind, time.monotonic())
        self._sections[section] = _open(section, None if page.wrapped else self._calculated.get(kind))

    def end_section(self, section: str) -> None:
        """Close a section."""
        self._watched()
        if section not in self._sections:
            raise RankMonitorClientError(f"section {section!r} is not open: call start_section first")
        self._sections.pop(section).__exit__(None, None, None)
        self._durations.end(section_kind(section), time.monotonic())

    def end_all_sections(self) -> None:
        """Close all sections that are open."""
        for name in list(self._sections):
            self.end_section(name)

    def calculate_and_set_hb_timeouts(self, skip_if_not_ready: bool = False) -> bool:
        """Set the timeout between two heartbeats to five times the longest interval so far, and at least 5 s.

        Call it on all ranks: if there is a process group, the longest interval of all ranks counts. A later call can
        only raise the timeout. The first heartbeat of a restarted process still has an hour or more.

        Returns:
            True if the timeout was set, or False if no rank has sent two heartbeats.

        Raises:
            RankMonitorClientError: no rank has sent two heartbeats, ``skip_if_not_ready`` is False, and
                ``load_state_dict`` was not called.
        """
        self._watched()
        return self._calculate(self._longest(), {FIRST, NEXT}, skip_if_not_ready)

    def calculate_and_set_section_timeouts(
        self,
        selected_sections: Collection[str] | None = None,
        calc_out_of_section: bool = True,
        skip_if_not_ready: bool = False,
    ) -> bool:
        """Sets each section's timeout to five times its longest duration so far, and at least 5 s.

        This covers ``selected_sections``, or by default all sections closed so far. A new timeout applies the next time
        its section is opened. Call it on all ranks; it returns and raises as `calculate_and_set_hb_timeouts` does.

        The time between sections is not limited. Setting ``calc_out_of_section`` prints a warning that says so.
        """
        self._watched()
        if calc_out_of_section:
            tell_user(NO_LIMIT_OUT_OF_SECTION)
        longest = self._longest()
        if selected_sections is None:
            kinds = longest.keys() - {FIRST, NEXT}
        elif not selected_sections:
            return True
        else:
            kinds = {section_kind(name) for name in selected_sections}
        return self._calculate(longest, kinds, skip_if_not_ready)

    def _longest(self) -> dict[Kind, float]:
        """Returns the maximum of each measured duration across ranks, so that all ranks set equal timeouts."""
        mine = self._durations.longest(time.monotonic())
        distributed = sys.modules.get("torch.distributed")
        if distributed is None or not distributed.is_initialized():
            return mine
        # Imported only here: it imports torch. Its group checks the peers before it unpickles what they send.
        from seamark._torch.group import gather

        return largest(*gather(mine))

    def _calculate(self, longest: Mapping[Kind, float], kinds: Collection[Kind], skip: bool) -> bool:
        if not kinds or any(kind not in longest for kind in kinds):
            if skip:
                return False
            if self._is_resumed:
                # The script calculates at a fixed step, and would fail there after each restart from this checkpoint.
                tell_user(TOO_EARLY)
                return False
            raise RankMonitorClientError(
                "there is nothing yet to calculate timeouts from: send two heartbeats, or close each section once, "
                "or set skip_if_not_ready=True"
            )
        if self._watched().wrapped:
            tell_user(WRAPPED)
        self._calculated = largest(self._calculated, timeouts_for({kind: longest[kind] for kind in kinds}))
        self._set_timeouts()
        return True

    def state_dict(self) -> dict[str, Any]:
        """Returns the calculated timeouts, to be stored in a checkpoint."""
        return to_checkpoint(self._calculated)

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Restores the timeouts from a checkpoint, including one written with NVRx. May be called at any time.

        Raises:
            ValueError: a timeout is not a number of seconds.
        """
        loaded = from_checkpoint(state)
        self._is_resumed = True
        # A step that takes long just now is no hang.
        present = {kind: s for kind, s in self._durations.unfinished(time.monotonic()).items() if kind in loaded}
        self._calculated = largest(self._calculated, loaded, timeouts_for(present))
        self._set_timeouts()

    def _set_timeouts(self) -> None:
        """Publishes the timeouts to the agent, unless a wrapper has set its own.

        The agent terminates a rank as soon as it times out, because only the wrapper could interrupt it.
        """
        if self._page is None or self._page.wrapped:
            return
        limit, first = NEVER, max(FIRST_HEARTBEAT, self._calculated.get(FIRST, 0.0))
        if self._has_heartbeats:
            limit = self._calculated.get(NEXT, NEXT_HEARTBEAT)
        if self._has_sections:
            first = 0.0  # a loop with sections may send no heartbeats
        self._page.timeouts = Timeouts(soft=limit, hard=limit, grace=GRACE, initial=first)

    def _watched(self) -> ProgressPage:
        if self._page is None:
            raise RankMonitorClientError("monitoring is not active on this rank: call init_workload_monitoring() first")
        return self._page


def _open(name: str, timeout: float | None) -> section:
    return section(name, timeout).__enter__()
