"""Aggregates job time and fault costs for ``seamark report`` and the web page."""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Callable, Iterable
from datetime import date, datetime
from typing import Literal, Self

from msgspec import Struct, field

from seamark._protocol.messages import FaultCost, JobTime, Report

type By = Literal["host", "job", "user", "cause"]
CLASSES = ("productive", "starting", "checkpointing", "repeating", "recovering", "waiting")
"""The categories into which ``JobTime`` splits a job's rank-seconds."""
UNITS = {"min": 60.0, "h": 3_600.0, "d": 86_400.0, "w": 604_800.0}
UNKNOWN = "unknown"


class Accounts(Struct):
    """The coordinator's records of the time of jobs and of their faults.

    Attributes:
        since: Unix time of the midnight with which the records begin.
        source: a description of where the records came from.
        planned: the restarts that were not caused by faults.
    """

    since: float
    source: str = ""
    times: list[JobTime] = field(default_factory=list)
    faults: list[FaultCost] = field(default_factory=list)
    planned: list[FaultCost] = field(default_factory=list)

    @classmethod
    def from_pages(cls, ask: Callable[[str], Report]) -> Self:
        """Collects all pages of a report.

        ``ask(name)`` returns the page after the record with that name, or the first page if the name is empty.
        """
        accounts, page = cls(0.0), ask("")
        accounts.add(page)
        while page.following:
            page = ask(page.following)
            accounts.add(page)
        return accounts

    def add(self, more: Accounts | Report) -> None:
        """Adds other records of the same period."""
        self.since = more.since
        self.times += more.times
        self.faults += more.faults
        self.planned += more.planned


class Group(Struct):
    """Time and fault totals for one host, job, user, cause or day.

    Attributes:
        seconds: rank-seconds by class. They are not known by host or cause.
        queued: seconds in which jobs waited for their first start.
        faults, rank_seconds, steps: the number of faults, and what they cost.
        unknown_steps: whether the repeated steps of some faults are not known.
        causes, hosts: the faults by cause and by host.
        latest: Unix time of the latest fault; 0 if there is none.
        verdicts: the verdicts on resumes by outcome. They are not known by host or cause.
    """

    name: str
    seconds: dict[str, float] = field(default_factory=lambda: dict.fromkeys(CLASSES, 0.0))
    queued: float = 0.0
    faults: int = 0
    rank_seconds: float = 0.0
    steps: int = 0
    unknown_steps: bool = False
    causes: Counter[str] = field(default_factory=Counter)
    hosts: Counter[str] = field(default_factory=Counter)
    latest: float = 0.0
    verdicts: Counter[str] = field(default_factory=Counter)

    @property
    def time(self) -> float:
        """The total rank-seconds across all categories."""
        return sum(self.seconds.values())


def grouped(accounts: Accounts, by: By) -> list[Group]:
    """Returns totals grouped by ``by``. Hosts and causes are sorted by most faults, jobs and users by most time."""
    groups: dict[str, Group] = {}
    if by in ("job", "user"):
        for time in accounts.times:
            _add_time(_group(groups, getattr(time, by)), time)
    for fault in accounts.faults:
        _add_fault(_group(groups, getattr(fault, by)), fault)
    return sorted(groups.values(), key=lambda group: (-group.time, -group.faults, -group.rank_seconds, group.name))


def by_day(accounts: Accounts) -> dict[str, Group]:
    """The time of all jobs by local date, such as ``2026-03-01``."""
    days: dict[str, Group] = {}
    for time in accounts.times:
        _add_time(_group(days, date.fromtimestamp(time.day).isoformat()), time)
    return days


def total(accounts: Accounts) -> Group:
    """Returns the time and fault totals across all jobs."""
    found = Group("total")
    for time in accounts.times:
        _add_time(found, time)
    for fault in accounts.faults:
        _add_fault(found, fault)
    return found


def beginning(text: str, now: datetime) -> datetime:
    """Parses a ``--since`` value, which is either a duration before ``now``, such as ``7d``, or a date.

    Raises:
        ValueError: the text is neither.
    """
    if ago := re.fullmatch(r"(\d{1,6})(min|h|d|w)", text):
        return datetime.fromtimestamp(max(0.0, now.timestamp() - int(ago[1]) * UNITS[ago[2]]))
    return datetime.fromisoformat(text)


def _group(groups: dict[str, Group], name: str) -> Group:
    return groups.setdefault(name or UNKNOWN, Group(name or UNKNOWN))


def _add_time(group: Group, time: JobTime) -> None:
    group.queued += time.queued
    group.verdicts.update(time.verdicts)
    for name in CLASSES:
        group.seconds[name] += getattr(time, name)


def _add_fault(group: Group, fault: FaultCost) -> None:
    group.faults += fault.count
    group.rank_seconds += fault.rank_seconds
    group.steps += max(0, fault.steps)
    group.unknown_steps |= fault.steps < 0
    group.causes[fault.cause] += fault.count
    group.hosts[fault.host or UNKNOWN] += fault.count
    group.latest = max(group.latest, fault.at)


def newest(faults: Iterable[FaultCost], count: int) -> list[FaultCost]:
    """The latest faults, the newest first."""
    return sorted(faults, key=lambda fault: fault.at, reverse=True)[:count]
