"""Writes what ``seamark report`` has found: as tables of at most 80 columns, as JSON, or as CSV."""

from __future__ import annotations

import csv
import io
from collections.abc import Sequence
from datetime import datetime
from itertools import compress
from typing import Any

import msgspec
from rich.console import Group as Lines
from rich.table import Table
from rich.text import Text

from seamark._base.shortening import listed
from seamark._protocol.messages import DIFFERS, FaultCost
from seamarkd.common.counts import counted
from seamarkd.common.json_records import with_all_fields
from seamarkd.common.timeline import format_duration
from seamarkd.views.accounts import CLASSES, UNKNOWN, Accounts, By, Group, grouped, newest, total
from seamarkd.views.checks import counts_line
from seamarkd.views.text import date_and_time, printable

FAULTS_SHOWN = 20
GROUPS_SHOWN = 50
IN_HOURS_FROM = 36_000.0
"""Total rank-seconds at which the report switches its unit to rank-hours."""


class _Amount:
    """Formats all times in a report in the same unit, so that readers can sum them."""

    def __init__(self, all_seconds: float) -> None:
        hours = all_seconds >= IN_HOURS_FROM
        self.unit, self._seconds = ("rank-hours", 3_600.0) if hours else ("rank-seconds", 1.0)

    def __call__(self, seconds: float) -> str:
        return f"{seconds / self._seconds:,.1f}"


def as_tables(accounts: Accounts, by: By | None) -> Lines:
    """Renders a table of time by category, followed by the latest faults or by the faults grouped by ``by``."""
    everything = total(accounts)
    amount = _Amount(max(everything.time, everything.rank_seconds))
    remark = [Text(accounts.source)] if accounts.source else []
    time = _table("time of all ranks", ">" + amount.unit, ">%")
    for name in CLASSES:
        time.add_row(name, amount(everything.seconds[name]), _percent(everything.seconds[name], everything.time))
    time.add_section()
    time.add_row("total", amount(everything.time), _percent(everything.time, everything.time))
    lines: list[Any] = [*remark, Text(f"since {date_and_time(accounts.since)}\n"), time]
    if everything.queued >= 1:
        lines.append(Text(f"Before their first start, jobs waited {everything.queued:,.0f} s for nodes."))
    if everything.verdicts:
        lines.append(Text(f"\n{counts_line(everything.verdicts)}"))
    if differing := dict.fromkeys(each.job for each in accounts.times if each.verdicts.get(DIFFERS)):
        warning = f"warning: a resumed run differs in {listed(differing)}; seamark why JOB says where"
        lines.append(Text(printable(warning)))
    if by is not None:
        return Lines(*lines, Text(), _groups(grouped(accounts, by), everything, by, amount))
    lines += _restarts("failure", accounts.faults, amount) or [Text("\nno failures")]
    return Lines(*lines, *_restarts("planned restart", accounts.planned, amount))


def _restarts(kind: str, records: list[FaultCost], amount: _Amount) -> list[Text | Table]:
    """Renders the total cost of the given restarts, and a table of the most recent ones."""
    if not records:
        return []
    sums = total(Accounts(0.0, faults=records))
    steps = "1 step" if _steps(sums) == "1" else f"{_steps(sums)} steps"
    cost = f"{amount(sums.rank_seconds)} {amount.unit} and {steps}"
    heading = Text(f"\n{counted(sums.faults, kind)} cost {cost}")
    older = (
        [Text(f"  and {counted(more, 'older one')}: --json has all")] if (more := len(records[FAULTS_SHOWN:])) else []
    )
    return [heading, _faults(newest(records, FAULTS_SHOWN), amount), *older]


def _faults(faults: list[FaultCost], amount: _Amount) -> Table:
    has_sources, has_pauses = any(fault.state_source for fault in faults), any(fault.pause for fault in faults)
    more = list(compress([">pause", "state from"], [has_pauses, has_sources]))
    table = _table("when", "cause", "host", "job/rank", ">cost", ">steps", *more)
    for fault in faults:
        rank = f"{fault.job}/{fault.rank}" if fault.rank >= 0 else fault.job
        cause = f"{fault.cause} ({fault.count} times)" if fault.count > 1 else fault.cause
        steps = str(fault.steps) if fault.steps >= 0 else "?"
        cells = (date_and_time(fault.at), cause, fault.host or UNKNOWN, rank, amount(fault.rank_seconds), steps)
        paused, source = format_duration(fault.pause) if fault.pause else "?", fault.state_source or "?"
        table.add_row(*map(printable, [*cells, *compress([paused, source], [has_pauses, has_sources])]))
    return table


def _groups(groups: list[Group], everything: Group, by: By, amount: _Amount) -> Table:
    timed = by in ("job", "user")
    other = "most frequent host" if by == "cause" else "most frequent cause"
    table = _table(by, *([">time", ">productive"] if timed else []), ">failures", ">cost", ">steps", other)
    for group in [*groups[:GROUPS_SHOWN], everything]:
        if group is everything:
            table.add_section()
        most = (group.hosts if by == "cause" else group.causes).most_common(1)
        times = [amount(group.time), f"{_percent(group.seconds['productive'], group.time)} %"] if timed else []
        often = f"{most[0][0]} ({most[0][1]})" if most else ""
        cells = (group.name, *times, str(group.faults), amount(group.rank_seconds), _steps(group), often)
        table.add_row(*map(printable, cells))
    if len(groups) > GROUPS_SHOWN:
        table.caption = f"and {len(groups) - GROUPS_SHOWN} more: --csv and --json have all"
    return table


def _table(*columns: str) -> Table:
    """A table; ``>`` before a name aligns the column to the right."""
    table = Table(box=None, padding=(0, 2, 0, 0))
    for name in columns:
        number = name.startswith(">")
        table.add_column(name.removeprefix(">"), justify="right" if number else "left", no_wrap=number, overflow="fold")
    return table


def _percent(part: float, whole: float) -> str:
    return f"{100 * part / whole:.1f}" if whole else "-"


def _steps(group: Group) -> str:
    return f"{group.steps:,}+?" if group.unknown_steps else f"{group.steps:,}"


def as_json(accounts: Accounts, by: By | None) -> str:
    """Returns all records and their totals as JSON, including per-group totals if ``by`` is given."""
    records = {
        "since": accounts.since,
        "total": _data(total(accounts)),
        "groups": [_data(group) for group in grouped(accounts, by)] if by is not None else [],
        "times": with_all_fields(accounts.times),
        "faults": with_all_fields(accounts.faults),
        "planned": with_all_fields(accounts.planned),
    }
    return msgspec.json.format(msgspec.json.encode(records)).decode()


def _data(group: Group) -> dict[str, Any]:
    return {
        "name": group.name,
        "seconds": group.seconds,
        "queued": group.queued,
        "faults": group.faults,
        "rank_seconds": group.rank_seconds,
        "steps": group.steps,
        "causes": dict(group.causes),
        "hosts": dict(group.hosts),
        "verdicts": dict(group.verdicts),
    }


def as_csv(accounts: Accounts, by: By | None) -> str:
    """Returns CSV with one row per fault, or per group if ``by`` is given. Durations are in rank-seconds."""
    rows: list[Sequence[object]]
    if by is None:
        rows = [("time", "cause", "host", "job", "rank", "user", "rank_seconds", "steps", "count", "text")]
        for fault in sorted(accounts.faults, key=lambda fault: fault.at):
            when = datetime.fromtimestamp(fault.at).astimezone().isoformat(" ", "seconds")
            rank, steps = (value if value >= 0 else "" for value in (fault.rank, fault.steps))
            cost = round(fault.rank_seconds, 3)
            rows.append(
                (when, fault.cause, fault.host, fault.job, rank, fault.user, cost, steps, fault.count, fault.text)
            )
    else:
        timed = CLASSES if by in ("job", "user") else ()
        rows = [(by, "faults", "rank_seconds", "steps", *timed)]
        for group in grouped(accounts, by):
            times = [round(group.seconds[name], 3) for name in timed]
            rows.append((group.name, group.faults, round(group.rank_seconds, 3), group.steps, *times))
    file = io.StringIO()
    writer = csv.writer(file, lineterminator="\n")
    writer.writerows([as_csv_text(cell) if isinstance(cell, str) else cell for cell in row] for row in rows)
    return file.getvalue()


def as_csv_text(value: str) -> str:
    """Escapes a CSV cell so that neither a terminal nor a spreadsheet interprets it."""
    text = printable(value)
    return f"'{text}" if text.lstrip(" ")[:1] in tuple("=+-@") else text
