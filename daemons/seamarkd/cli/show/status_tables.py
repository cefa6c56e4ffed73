"""Draws the report of ``seamark status`` for a terminal. Text of jobs is printed without control characters.

With ``--watch`` it draws as many rows as the terminal has, the worst first, each on one line.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

from rich.cells import cell_len, set_cell_size
from rich.console import Group
from rich.table import Table
from rich.text import Text

from seamarkd.views.status import MEMBERS_SHOWN, Report, Row
from seamarkd.views.text import date_and_time, printable

ROWS_SHOWN = 50
"""Without --verbose: nodes, jobs, and ranks of all jobs together."""
JOBS_WITH_RANKS = 10
"""Without --verbose: jobs whose ranks are shown."""
DAEMONS = ("daemon", "state", "pid", "up for", "version", "epoch", "problem")
NODES = ("node", "slots used", "last beat", "agent version", "faults", "since", "state")
GPUS = ("node", "GPUs", "job", "ranks")
JOBS = ("job", "user", "submitted", "state", "iteration", "restarts", "ranks", "step", "details")
DATASETS = ("job", "data set", "shards", "progress", "done", "leased", "quarantined", "failed", "skipped batches")
RANKS = ("rank", "node", "pid", "state", "step")
REPLICA_GROUPS = ("replica", "last beat", "step", "state", "reason")


def draw(report: Report, *, verbose: bool = False) -> Group:
    """The report as tables and lines."""
    parts: list[Table | Text | Group] = [Text(printable(note), style="bold red") for note in report.notes]
    parts += [Text(printable(remark)) for remark in report.remarks]
    if report.daemons:
        parts.append(_table(DAEMONS, report.daemons, () if verbose else (DAEMONS.index("epoch"),)))
    limit = len(report.nodes) + len(report.gpus) + len(report.jobs) if verbose else ROWS_SHOWN
    if report.nodes:
        parts += _worst(NODES, report.nodes, limit, _empty(NODES, report.nodes, "agent version", "faults", "since"))
    if report.gpus:
        parts += _worst(GPUS, report.gpus, limit)
    if report.jobs:
        parts += _worst(JOBS, report.jobs, limit, _empty(JOBS, report.jobs, "user", "submitted"))
    if report.datasets:
        parts.append(_table(DATASETS, report.datasets))
    if report.more_ended:
        parts.append(Text(f"  and {report.more_ended} more that ended", style="dim"))
    parts += _ranks(report, verbose=verbose)
    for job, replicas in report.replicas.items():
        parts.append(Text(f"\nreplicas of {printable(job)}: {printable(replicas.sentence)}", style="bold"))
        if replicas.rows:
            parts.append(_table(REPLICA_GROUPS, replicas.rows))
        if replicas.more:
            parts.append(Text(f"  and {replicas.more} more", style="dim"))
    for job, one in report.standalone.items():
        parts += [Text(f"\nstandalone job {printable(job)}", style="bold"), draw(one.report, verbose=verbose)]
    return Group(*parts)


def _empty(names: tuple[str, ...], rows: list[Row], *optional: str) -> tuple[int, ...]:
    """The positions of those of the optional columns that are empty."""
    return tuple(at for at in map(names.index, optional) if not any(row.cells[at] for row in rows))


def _ranks(report: Report, *, verbose: bool) -> list[Table | Text | Group]:
    """The ranks of each job, beginning with the jobs that lack one."""
    parts: list[Table | Text | Group] = []
    jobs = sorted(report.members, key=lambda job: not any(row.bad for row in report.members[job]))
    shown = jobs if verbose else jobs[:JOBS_WITH_RANKS]
    of_each = MEMBERS_SHOWN if verbose else max(1, ROWS_SHOWN // max(1, len(shown)))
    for job in shown:
        rows = report.members[job]
        if rows:
            parts.append(Text(f"\nranks of {printable(job)}, worst first", style="bold"))
            parts.append(_table(RANKS, rows[:of_each]))
        if more := report.more_members[job] + len(rows[of_each:]):
            parts.append(Text(f"  and {more} more", style="dim"))
    if len(jobs) > len(shown):
        parts.append(Text(f"\nranks of {len(jobs) - len(shown)} more jobs: --verbose shows all", style="dim"))
    return parts


def _worst(
    names: tuple[str, ...], rows: list[Row], limit: int, hidden: tuple[int, ...] = ()
) -> list[Table | Text | Group]:
    """A table with at most ``limit`` rows, the red ones first if some are left out."""
    if len(rows) <= limit:
        return [_table(names, rows, hidden)]
    worst = sorted(rows, key=lambda row: not row.bad)
    more = (
        f"  and {len(rows) - limit} more, {sum(row.bad for row in worst[limit:])} of them in red: --verbose shows all"
    )
    return [_table(names, worst[:limit], hidden), Text(more, style="dim")]


def _table(names: tuple[str, ...], rows: list[Row], hidden: tuple[int, ...] = ()) -> Table:
    table = Table(box=None, padding=(0, 2, 0, 0))
    for at, name in enumerate(names):
        if at not in hidden:
            table.add_column(name, overflow="fold")
    for row in rows:
        cells = [Text(printable(cell)) for at, cell in enumerate(row.cells) if at not in hidden]
        table.add_row(*cells, style="red" if row.bad else None)
    return table


WIDEST = 24
"""Characters of a column. The last one takes what is left of the line."""
PROBLEMS = 4
SHOWN_NODES = ("node", "slots used", "last beat", "state")
SHOWN_JOBS = ("job", "user", "submitted", "state", "ranks", "restarts", "step")
SHOWN_RANKS = ("job", "rank", "node", "pid", "state", "step")


class Fault(NamedTuple):
    """A failure, for people. ``at``: its Unix time; -1 if unknown."""

    at: float
    text: str


class Section(NamedTuple):
    """A title, and lines of which some may be left out."""

    title: str
    lines: list[Text]


def draw_live(report: Report, faults: Sequence[Fault], *, clock: str, height: int) -> Group:
    """The view at a time of day, for a terminal with so many lines."""
    report = _joined(report)
    daemons = " · ".join(f"{row.cells[0]} {row.cells[1]}" for row in report.daemons)
    top = [_line(f"{clock}  {daemons}", bold=True)]
    top += [_line(f"! {one}", bad=True) for one in (*report.problems, *report.notes)[:PROBLEMS]]
    ranks = [Row((job, *row.cells), row.bad) for job, rows in report.members.items() for row in rows]
    sections = [
        Section("nodes", _rows(SHOWN_NODES, _chosen(NODES, SHOWN_NODES, report.nodes))),
        Section("jobs", _jobs(report.jobs)),
        Section("ranks, worst first", _rows(SHOWN_RANKS, ranks)),
        Section(
            "latest faults", [_line(f"{date_and_time(one.at) if one.at >= 0 else '-'}  {one.text}") for one in faults]
        ),
    ]
    sections = [one for one in sections if one.lines]
    room = height - len(top) - 2 * len(sections) - 1
    lines = list(top)
    for section, count in zip(sections, share([len(one.lines) for one in sections], room), strict=True):
        left_out = len(section.lines) - count
        lines += [Text(), _line(f"{section.title}{f' ({left_out} more lines)' if left_out else ''}", bold=True)]
        lines += section.lines[:count]
    return Group(*lines[: max(1, height - 1)])


def share(wanted: Sequence[int], room: int) -> list[int]:
    """How many lines each section gets: all that it wants, or an equal part of what the smaller ones leave."""
    given = [0] * len(wanted)
    left = max(0, room)
    for place, at in enumerate(sorted(range(len(wanted)), key=lambda at: wanted[at])):
        given[at] = min(wanted[at], left // (len(wanted) - place))
        left -= given[at]
    return given


def _joined(report: Report) -> Report:
    """The standalone jobs of a host without a suite, in one report."""
    if not report.standalone:
        return report
    parts = [one.report for one in report.standalone.values()]
    return Report(
        report.code,
        report.problems,
        [note for part in parts for note in part.notes],
        nodes=[row for part in parts for row in part.nodes],
        jobs=[row for part in parts for row in part.jobs],
        members={job: rows for part in parts for job, rows in part.members.items()},
    )


def _jobs(rows: Sequence[Row]) -> list[Text]:
    """Two lines for each job: the second one says what it does or waits for."""
    worst = sorted(rows, key=lambda row: not row.bad)
    head, *lines = _rows(SHOWN_JOBS, _chosen(JOBS, SHOWN_JOBS, worst)) or [Text()]
    about = [_line(f"    {row.cells[-1]}", bad=row.bad) for row in worst]
    pairs = [line for pair in zip(lines, about, strict=True) for line in pair if line.plain.strip()]
    return [head, *pairs] if rows else []


def _chosen(names: tuple[str, ...], shown: tuple[str, ...], rows: Sequence[Row]) -> list[Row]:
    return [Row(tuple(row.cells[names.index(name)] for name in shown), row.bad) for row in rows]


def _rows(names: tuple[str, ...], rows: Sequence[Row]) -> list[Text]:
    """A line with the names of the columns, and one for each row, the bad ones first and with a mark."""
    if not rows:
        return []
    worst = sorted(rows, key=lambda row: not row.bad)
    table = [names, *(tuple(map(printable, row.cells)) for row in worst)]
    widths = [min(WIDEST, max(cell_len(row[at]) for row in table)) for at in range(len(names) - 1)]
    lines = [
        "  ".join([*(set_cell_size(cell, width) for cell, width in zip(row, widths, strict=False)), row[-1]])
        for row in table
    ]
    return [
        _line(f"  {lines[0]}", dim=True),
        *(_line(f"{'!' if row.bad else ' '} {line}", bad=row.bad) for row, line in zip(worst, lines[1:], strict=True)),
    ]


def _line(text: str, *, bad: bool = False, bold: bool = False, dim: bool = False) -> Text:
    style = "red" if bad else "bold" if bold else "dim" if dim else ""
    return Text(printable(text), style=style, no_wrap=True, overflow="ellipsis")
