"""Builds the view model of how rank time was spent in recent weeks and what faults cost, without I/O."""

from __future__ import annotations

import time
from datetime import date, timedelta
from typing import NamedTuple

from seamark._protocol.messages import FaultCost
from seamarkd.views.accounts import Accounts, Group, by_day, grouped, newest

CHART_ORDER = ("productive", "checkpointing", "starting", "waiting", "recovering", "repeating")
"""The classes of rank-seconds, from the bottom of a column to its top."""
DAYS = 28
HOUR = 3_600
WEEK_DAYS = 7
LARGEST = 5
FAULTS_SHOWN = 50
CHART_HEIGHT = 100


class Part(NamedTuple):
    """A piece of a day's column; ``top`` and ``height`` are percentages."""

    name: str
    top: float
    height: float


class Day(NamedTuple):
    """A column of the chart. Its height shows how long ranks ran, compared with the busiest day."""

    date: str
    left: int
    """The zero-based position of the day's column in the chart."""
    hours: float
    parts: list[Part]


class Share(NamedTuple):
    """The hours and percentage attributed to one category, such as a class of time or a cause of faults."""

    name: str
    hours: float
    percent: float
    faults: int = 0


class TimeView(NamedTuple):
    """The content of the time accounting page."""

    days: list[Day]
    classes: list[Share]
    """The share of each class of time over the last seven days."""
    productive: float | None
    """The productive percentage of the last seven days; None if no rank ran."""
    causes: list[Share]
    hosts: list[Share]
    faults: list[FaultCost]
    """The most recent faults and their costs, newest first."""
    more_faults: int


def first_day(now: float) -> float:
    """The Unix time of the midnight with which the chart begins, in the local zone."""
    today = time.localtime(now)
    return time.mktime((today.tm_year, today.tm_mon, today.tm_mday - DAYS + 1, 0, 0, 0, 0, 0, -1))


def time_view(accounts: Accounts, now: float) -> TimeView:
    """Builds the time accounting page for the ``DAYS`` days up to the Unix time ``now``."""
    first, known = date.fromtimestamp(first_day(now)), by_day(accounts)
    dates = [(first + timedelta(days=number)).isoformat() for number in range(DAYS)]
    days = [known.get(name, Group(name)) for name in dates]
    busiest = max(day.time for day in days)
    week = {name: sum(day.seconds[name] for day in days[-WEEK_DAYS:]) for name in CHART_ORDER}
    total = sum(week.values())
    on_known_hosts = Accounts(accounts.since, faults=[fault for fault in accounts.faults if fault.host])
    return TimeView(
        days=[_day(day, number, busiest) for number, day in enumerate(days)],
        classes=[Share(name, seconds / HOUR, 100 * seconds / total) for name, seconds in week.items()] if total else [],
        productive=100 * week["productive"] / total if total else None,
        causes=_most_expensive(grouped(accounts, "cause")),
        hosts=_most_expensive(grouped(on_known_hosts, "host")),
        faults=newest(accounts.faults, FAULTS_SHOWN),
        more_faults=max(0, len(accounts.faults) - FAULTS_SHOWN),
    )


def _day(day: Group, number: int, busiest: float) -> Day:
    parts, top = [], float(CHART_HEIGHT)
    for name in CHART_ORDER:
        height = CHART_HEIGHT * day.seconds[name] / busiest if busiest else 0.0
        if height > 0:
            top -= height
            parts.append(Part(name, round(top, 2), round(height, 2)))
    return Day(day.name, number, day.time / HOUR, parts)


def _most_expensive(groups: list[Group]) -> list[Share]:
    """The causes or hosts whose faults have cost most."""
    total = sum(group.rank_seconds for group in groups)
    return [
        Share(group.name, group.rank_seconds / HOUR, 100 * group.rank_seconds / total if total else 0.0, group.faults)
        for group in sorted(groups, key=lambda group: (-group.rank_seconds, -group.faults, group.name))[:LARGEST]
    ]
