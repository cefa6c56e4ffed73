"""Pure accounting that splits the time of a job's ranks into categories, which always sum to the elapsed time.

``accounts.py`` decides what the ranks do at a moment, and tells it here. Time that passes is counted for that, and
can be moved to another class later, for instance when a fault shows that the ranks were stalled.

The functions at the end say which incidents are faults, and what their records in the accounts contain.
"""

from __future__ import annotations

import math
from collections.abc import Mapping
from datetime import datetime, timedelta
from typing import Literal

from msgspec import Struct, field
from msgspec.structs import replace

from seamark._base.shortening import shortened
from seamark._protocol import cause_codes
from seamark._protocol.messages import Cause, Failure, FaultCost, Incident
from seamarkd.common.detectors import QUARANTINE, bad_step_in, is_bad_step, is_planned
from seamarkd.common.jobs import first_line
from seamarkd.common.timeline import pause, repeated_steps, restored_step, state_sources
from seamarkd.common.worker_exits import signal_name
from seamarkd.coordinator.model.failures.script_errors import is_script_error
from seamarkd.coordinator.model.jobs.job import Job

Doing = Literal[
    "queued", "productive", "starting", "checkpointing", "repeating", "recovering", "waiting", "unclear", "blocked"
]
"""What ranks do: a class of ``JobTime``, or

- ``unclear``: they run, and a first step will show that they were still starting or recovering;
- ``blocked``: they wait because of a fault.
"""
_CLASS_OF: dict[Doing, Doing] = {"blocked": "waiting"}
_CHARGED = frozenset({"recovering", "blocked", "repeating"})
"""The categories whose time is charged to the latest fault."""
LONGEST_TEXT = 200
"""Maximum length of a cause in a record. A record with a longer cause could not be read back."""
LONGEST_SILENCE = 30.0
"""Upper bound on the seconds that it takes to detect a silent node."""
WORDS = {
    "store": "TCPStore lost",
    "node": "host lost",
    "stuck": "stuck",
    "heartbeat": "no heartbeat",
    "gone": "process gone",
    "hang": "hang",
    "injected": "drill",
    "joined": "restart",
}


class Day(Struct):
    """The rank-seconds of one day by class."""

    number: int
    """Sequence number of the day's record, so that no record overwrites another if the clock is set back.

    Numbering starts at the Unix time, because a run gets a second account if its first was lost.
    """
    began: float
    """Unix time of the midnight at which the day starts."""
    ends: float
    ranks: int = 0
    seconds: dict[Doing, float] = field(default_factory=dict)
    verdicts: dict[str, int] = field(default_factory=dict)
    """The number of verdicts on resumes, by outcome."""


class TimeSheet(Struct):
    """The rank-seconds of one run of a job, by day and activity.

    Attributes:
        at: the monotonic time up to which everything is counted.
        unix: the same moment in Unix time.
        doing: how many ranks do what since then. A job in the queue counts as one rank.
        days: the latest days, and earlier ones with unclear time.
        to_repeat: rank-seconds that the ranks need to repeat the steps that a fault has undone.
        cost: rank-seconds that the latest fault has cost since ``take_cost``.
        last_productive: how many ranks were productive when any were last.
    """

    at: float
    unix: float
    doing: dict[Doing, int] = field(default_factory=lambda: {"queued": 1})
    days: list[Day] = field(default_factory=list)
    to_repeat: float = 0.0
    cost: float = 0.0
    last_productive: int = 0

    def advance(self, now: float, unix: float) -> None:
        """Counts the time until now. Only the monotonic clock measures it; Unix time tells the day."""
        left = now - self.at
        if left <= 0:
            return
        self.at, self.unix = now, unix
        while left > 0:
            day = self._day(unix - left)
            part = min(left, max(1.0, day.ends - (unix - left)))
            self._count(day, part)
            left -= part

    def change(self, doing: Mapping[Doing, int]) -> None:
        """Sets how many ranks are in each activity from now on. Call ``advance`` first."""
        self.doing = {what: count for what, count in doing.items() if count > 0}
        self.last_productive = self.doing.get("productive", self.last_productive)

    def clear_up(self, what: Doing) -> None:
        """Reassigns all ``unclear`` time to the category ``what``."""
        for day in self.days:
            spent = day.seconds.pop("unclear", 0.0)
            self._add(day, what, spent)

    def move(self, seconds: float, to: Doing, source: Doing = "productive") -> float:
        """Moves up to ``seconds`` of the latest rank-seconds from ``source`` to ``to``. Returns the amount moved."""
        left = seconds
        for day in reversed(self.days):
            part = min(left, day.seconds.get(source, 0.0))
            if part > 0:
                day.seconds[source] -= part
                self.cost -= part if source in _CHARGED else 0.0
                self._add(day, to, part)
                left -= part
        return seconds - left

    def take_cost(self) -> float:
        """Returns the rank-seconds that the latest fault has cost since the previous call."""
        cost, self.cost = self.cost, 0.0
        return cost

    def count_verdict(self, outcome: str) -> None:
        """Adds the verdict on a resume to the present day."""
        verdicts = self._day(self.unix).verdicts
        verdicts[outcome] = verdicts.get(outcome, 0) + 1

    def forget_days(self) -> None:
        """Forgets the days that can't change any more."""
        self.days = [*(day for day in self.days[:-2] if day.seconds.get("unclear")), *self.days[-2:]]

    def _day(self, unix: float) -> Day:
        if not self.days or not self.days[-1].began <= unix < self.days[-1].ends:
            began = midnight(unix)
            number = self.days[-1].number + 1 if self.days else int(unix)
            self.days.append(Day(number, began, next_midnight(began)))
        return self.days[-1]

    def _count(self, day: Day, passed: float) -> None:
        for what, ranks in self.doing.items():
            spent = passed * ranks
            if what == "productive" and self.to_repeat > 0:
                repeated = min(spent, self.to_repeat)
                self.to_repeat -= repeated
                self._add(day, "repeating", repeated)
                spent -= repeated
            self._add(day, what, spent)
        if "queued" not in self.doing:
            day.ranks = max(day.ranks, sum(self.doing.values()))

    def _add(self, day: Day, what: Doing, spent: float) -> None:
        if spent > 0:
            kind = _CLASS_OF.get(what, what)
            day.seconds[kind] = day.seconds.get(kind, 0.0) + spent
            if what in _CHARGED:
                self.cost += spent


class Outage(Struct):
    """A period in which no coordinator received the steps of a running job. Its ranks may have been lost meanwhile.

    Attributes:
        began: the time up to which the previous coordinator kept accounts.
        ends: the time by which any loss has been detected.
        last_step_at: the ranks have computed until then; None if they have made a step since.
    """

    began: float
    ends: float
    last_step_at: float | None


class Standstill(Struct):
    """The stall between a job's last step and the time ``at`` when its ranks were interrupted.

    It was counted as productive. How much of it was not depends on the cause and on the reports of the nodes, and both
    may come late.

    Attributes:
        ranks: the number of stalled ranks.
        since_step: seconds since the last step that this coordinator has heard of.
        moved: the rank-seconds that count as recovering so far.
    """

    at: float
    ranks: int
    since_step: float
    moved: float = 0.0

    def count(self, sheet: TimeSheet, outage: Outage | None, root: Failure | None) -> float:
        """Corrects the time sheet with what is known now, and returns the length of the stall in seconds."""
        seconds = min(self.since_step, stood_still(root)) if root is not None else 0.0
        if outage is not None and outage.last_step_at is not None:
            seconds = max(seconds, min(self.at, outage.ends) - outage.last_step_at)
        more = seconds * self.ranks - self.moved
        self.moved += sheet.move(more, "recovering") if more > 0 else -sheet.move(-more, "productive", "recovering")
        return seconds


def midnight(unix: float) -> float:
    """Unix time of the midnight before, in this host's time zone."""
    return datetime.fromtimestamp(max(0.0, unix)).replace(hour=0, minute=0, second=0, microsecond=0).timestamp()


def next_midnight(began: float) -> float:
    """Returns the midnight that follows the midnight ``began``. A day may have 23 or 25 hours."""
    return midnight(began + timedelta(hours=36).total_seconds())


def is_fault(incident: Incident) -> bool:
    """Whether an incident is a fault, and not only a planned interruption."""
    return not is_planned(incident.failures[0])


def described(fault: FaultCost, job: Job, root: Failure) -> FaultCost:
    """Returns ``fault`` updated with its incident's current root cause, which a late report may still change."""
    host = root.node or (job.tcp_store.node if root.cause.kind == "store" else "")
    cause, text = (shortened(words, LONGEST_TEXT) for words in (cause_word(root.cause), first_line(root.cause.text)))
    fault = replace(fault, is_planned=is_planned(root))
    if is_bad_step(root.cause):
        return replace(fault, cause="bad step", text=bad_step_in(text), host="", rank=-1)
    if fault.is_planned and root.cause.kind == "node":
        cause = "move" if root.detector == QUARANTINE else "drain"
    return replace(fault, cause=cause, text=text, host="" if is_script_error(root.cause) else host, rank=root.rank)


def with_outcome(fault: FaultCost, job: Job, incident: Incident) -> FaultCost:
    """Returns ``fault`` updated with the incident's time, pause, state source and repeated steps."""
    sources, steps = state_sources(incident), repeated_steps(incident)
    if fault.count == 1:
        fault = replace(fault, at=job.incident_dates.get(incident.number, fault.at), pause=pause(incident))
    if not sources:
        return fault
    fault = replace(fault, state_source=[*sources][-1], step=restored_step(incident))
    return replace(fault, steps=steps) if steps >= 0 else fault


def stood_still(root: Failure) -> float:
    """Returns the maximum seconds that other ranks may have waited for the failed rank before the failure was seen."""
    if root.cause.kind == "hang":
        return math.inf
    return LONGEST_SILENCE if root.cause.kind in ("stuck", "heartbeat", "node") else 0.0


def cause_word(cause: Cause) -> str:
    """The cause in a word or two, by which faults are counted: ``SIGKILL``, ``exit code 3``, ``ValueError``."""
    if cause.code == cause_codes.PAUSE:
        return "pause"
    if cause.kind == "signal":
        return signal_name(cause.status) if cause.status else "killed"
    if cause.kind == "exit":
        return f"exit code {cause.status}" if cause.status >= 0 else first_line(cause.text).partition(":")[0]
    if cause.kind == "exception":
        return first_line(cause.text).partition(":")[0].rpartition(".")[2] or "exception"
    return WORDS.get(cause.kind, cause.kind)
