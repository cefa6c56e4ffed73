"""Draws ``seamark status --watch``: as many rows as the terminal has, the worst first, each on one line."""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

from rich.cells import cell_len, set_cell_size
from rich.console import Group
from rich.text import Text

from seamarkd.cli.show.status_tables import JOBS, NODES
from seamarkd.views.status import Report, Row
from seamarkd.views.text import date_and_time, printable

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
