"""The rule that decides whether a job hangs: act on evidence, and wait on suspicion.

A restart that comes ten minutes late costs little, because hangs are rare. A restart of a healthy job may repeat until
the job fails. So `judge` uses a short timeout only if no rank can end the wait. This module does no I/O.

======================================================  ==========================================
what the hosts and ranks report                         when the job is restarted
======================================================  ==========================================
a host is silent                                        after the host timeout
a debugger waits for its user                           never
a rank makes progress, or nothing is known about it     never
every rank waits in a collective or for its GPU         after the deadlock timeout
a rank computes                                         after the step timeout
a rank waits elsewhere, or is stopped                   after the wait timeout
======================================================  ==========================================

The ranks choose their timeouts from what they have observed (``seamark._worker.hangs.stall_timeouts``). `JobWaits`
extends a timeout if the same step stalls again after a restart. The lighthouse applies the rule to wrapped functions,
an agent to each independent rank, and the coordinator to all other jobs.
"""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from typing import NamedTuple

from msgspec.structs import replace

from seamark._base.job_settings import DEADLOCK_TIMEOUT, HOST_TIMEOUT, STEP_TIMEOUT, WAIT_TIMEOUT
from seamark._base.shortening import listed
from seamark._protocol.messages import (
    COMPUTES,
    ELSEWHERE,
    IN_COLLECTIVE,
    IN_DEBUGGER,
    SILENT_HOST,
    STOPPED,
    WORKS,
    Slot,
    Stall,
    Wait,
)
from seamarkd.common.detectors import NO_RANK_WORKS

NAMED_AFTER = 60.0
"""Seconds after which a wait is shown to the user, if the ranks have no deadlock timeout."""
LONGER = 6
"""The factor by which a timeout grows each time that it has restarted the job at the same step."""
REPORT_HOLDS = 5.0
"""Seconds for which a stall report is valid. Agents repeat it at least every two seconds."""
PLACES_NAMED = 3
EXTENDED = "The limit is extended, because a restart did not end an earlier stall"

_VERBS = {
    IN_COLLECTIVE: ("waits in a collective or for its GPU", "wait in a collective or for their GPUs"),
    ELSEWHERE: ("waits", "wait"),
    COMPUTES: ("computes", "compute"),
    STOPPED: ("is stopped by a signal", "are stopped by a signal"),
    IN_DEBUGGER: ("is in a debugger", "are in a debugger"),
}


class Deadline(NamedTuple):
    """A timeout that is running: its setting, its length in seconds (infinite for none), and the seconds so far."""

    setting: str
    timeout: float
    elapsed: float

    @property
    def left(self) -> float:
        """The seconds until the timeout expires."""
        return self.timeout - self.elapsed


class Judgement(NamedTuple):
    """The result of `judge`: what the job waits for, the timeout that ends the wait, and whether to show it yet."""

    wait: Wait
    deadline: Deadline
    is_shown: bool

    @property
    def reason(self) -> str:
        """Says why the job is restarted, once the deadline has expired."""
        return f"{NO_RANK_WORKS} for {self.deadline.elapsed:.0f} s: {self.wait.text}"


def judge(
    ranks: Sequence[Stall], silent_hosts: Mapping[str, float], host_timeout: float, granted: Mapping[str, float]
) -> Judgement | None:
    """Decides what a job waits for, and until when. Returns None if there is no reason to think that it hangs.

    Args:
        ranks: one entry for each rank that has not finished.
        silent_hosts: for each silent node of the job, the seconds since it was last heard.
        host_timeout: how long a host may be silent; 0.0 for no limit.
        granted: by setting, the timeouts that replace shorter ones because a step has turned out to be slow.
    """

    def deadline(setting: str, timeout: float, elapsed: float) -> Deadline:
        return Deadline(setting, max(timeout or math.inf, granted.get(setting, 0.0)), elapsed)

    def of_step(rank: Stall) -> Deadline:
        return deadline(STEP_TIMEOUT.name, 0.0 if rank.is_first_step else rank.step_timeout, rank.seconds)

    def of_rank(rank: Stall) -> Deadline:
        step = of_step(rank)
        wait = deadline(WAIT_TIMEOUT.name, rank.wait_timeout, rank.idle)
        return step if rank.activity == COMPUTES or step.left < wait.left else wait

    if silent_hosts:
        names, seconds = sorted(silent_hosts), max(silent_hosts.values())
        text = f"node {names[0]} is silent" if len(names) == 1 else f"nodes {listed(names)} are silent"
        return _judgement(SILENT_HOST, text, seconds, deadline(HOST_TIMEOUT.name, host_timeout, seconds), 0.0)
    activities = {rank.activity for rank in ranks}
    if not activities & _VERBS.keys() or (WORKS in activities and not activities & {STOPPED, IN_DEBUGGER}):
        return None
    kind = next(kind for kind in (IN_DEBUGGER, STOPPED, COMPUTES, ELSEWHERE, IN_COLLECTIVE) if kind in activities)
    awaited = [rank for rank in ranks if rank.activity == kind]
    seconds = min(rank.seconds for rank in awaited)
    if kind == IN_DEBUGGER or WORKS in activities:
        last = Deadline("", math.inf, seconds)
    elif kind == IN_COLLECTIVE:
        # The step timeout also ends a deadlock, in case the user has made it the shorter one.
        deadlocks = [deadline(DEADLOCK_TIMEOUT.name, rank.deadlock_timeout, rank.idle) for rank in ranks]
        last = min(max(deadlocks, key=_left), max(map(of_step, ranks), key=_left), key=_left)
    else:
        last = max(map(of_rank, ranks), key=_left)
    named_after = max(rank.deadlock_timeout for rank in ranks) or NAMED_AFTER
    return _judgement(kind, _describe(awaited), seconds, last, named_after)


def _left(deadline: Deadline) -> float:
    return deadline.left


def _judgement(kind: str, text: str, seconds: float, deadline: Deadline, named_after: float) -> Judgement:
    has_limit = deadline.timeout < math.inf
    wait = (
        Wait(kind, text, seconds, max(0.0, deadline.left), deadline.setting) if has_limit else Wait(kind, text, seconds)
    )
    return Judgement(wait, deadline, is_shown=seconds >= min(named_after, deadline.timeout / 2))


def _describe(ranks: Sequence[Stall]) -> str:
    """Says what these ranks do and where. They all have the same activity."""
    by_line: dict[str, list[int]] = {}
    for rank in sorted(ranks, key=lambda rank: rank.rank):
        by_line.setdefault(rank.line, []).append(rank.rank)
    singular, plural = _VERBS[ranks[0].activity]
    # In a deadlock, the lines with the fewest ranks are the likely cause.
    places = sorted(by_line.items(), key=lambda place: len(place[1]))
    parts = []
    for line, numbers in places[:PLACES_NAMED]:
        who = f"rank {numbers[0]} {singular}" if len(numbers) == 1 else f"ranks {listed(numbers)} {plural}"
        parts.append(f"{who} at {line}" if line else who)
    return ", and ".join(parts) + (", and others elsewhere" if places[PLACES_NAMED:] else "")


class JobWaits:
    """Collects the stall reports and silent hosts of one job, and remembers which steps have turned out to be slow.

    Attributes:
        silent_since: for each silent node of the job, when it was last heard.
        shown: the wait that users see; None if there is none.
        in_wrapper: the wait of a wrapped function, as the lighthouse has last told it to the coordinator.
    """

    def __init__(self) -> None:
        self.silent_since: dict[str, float] = {}
        self.shown: Wait | None = None
        self.in_wrapper: Wait | None = None
        self._reports: dict[str, tuple[float, list[Stall]]] = {}
        self._granted: dict[str, float] = {}
        """By setting, the longer timeouts that a step has needed. They apply to the rest of the job."""
        self._on_trial: dict[str, float] = {}
        """The longer timeouts of ``_hung_step``. They are kept only if that step needs them, and then completes."""
        self._hung_step = -1
        self._hung_after = math.inf
        self._is_overdue = False

    @property
    def has_reports(self) -> bool:
        """Whether a rank is stalled or a host is silent, or a wait is still shown."""
        return bool(self._reports or self.silent_since or self.shown)

    def report(self, now: float, members: Sequence[str], stalls: Mapping[str, list[Stall]]) -> None:
        """Takes one node's report about its ``members``. Those without an entry in ``stalls`` make progress."""
        for member in members:
            if member in stalls:
                self._reports[member] = now, stalls[member]
            else:
                self._reports.pop(member, None)

    def judge(self, now: float, slots: Sequence[Slot], step: int, host_timeout: float) -> Judgement | None:
        """Applies `judge` to the ranks in ``slots``, which have completed ``step`` steps, and updates ``shown``."""
        if step > self._hung_step:
            self._granted |= self._on_trial if self._is_overdue else {}
            self._on_trial, self._is_overdue = {}, False
        self._reports = {member: one for member, one in self._reports.items() if now - one[0] <= REPORT_HOLDS}
        ranks = [rank for slot in slots for rank in self._reports.get(slot.member, (now, [Stall(slot.rank)]))[1]]
        silent = {node: now - since for node, since in self.silent_since.items()}
        on_trial = self._on_trial if step == self._hung_step else {}
        granted = self._granted | on_trial
        found = judge(ranks, silent, host_timeout, granted)
        if found is not None and found.deadline.setting in on_trial and found.deadline.elapsed > self._hung_after:
            self._is_overdue = True
        self.shown = found.wait if found is not None and found.is_shown else None
        if found is not None and self.shown and granted.get(found.deadline.setting) == found.deadline.timeout:
            self.shown = replace(self.shown, text=f"{self.shown.text}. {EXTENDED}")
        return found

    def hung(self, step: int, deadline: Deadline) -> None:
        """Records that ``deadline`` has expired after ``step`` steps, so that the next attempt there gets more time.

        Repeated extensions end at the longest step timeout of the ranks.
        """
        is_repeated = step == self._hung_step and deadline.setting in self._on_trial
        longest = max(
            (rank.step_timeout or math.inf for _, ranks in self._reports.values() for rank in ranks), default=0
        )
        longer = LONGER * deadline.timeout
        self._on_trial = self._on_trial if step == self._hung_step else {}
        self._on_trial[deadline.setting] = min(longer, max(longest, deadline.timeout)) if is_repeated else longer
        self._hung_step, self._hung_after, self._is_overdue = step, deadline.timeout, False

    def forget_reports(self) -> None:
        """Drops all reports, because the workers that they describe are being stopped."""
        self._reports.clear()
        self.silent_since.clear()
        self.shown = None
