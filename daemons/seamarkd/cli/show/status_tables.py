"""Draws the report of ``seamark status`` for a terminal. Text of jobs is printed without control characters.

``draw`` makes the whole tables. For ``--watch``, ``draw_live`` makes as many lines as the terminal has, worst first.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import NamedTuple

from rich.cells import cell_len, set_cell_size
from rich.console import Group
from rich.table import Table
from rich.text import Text

from seamark._base.shortening import shortened
from seamarkd.common.counts import counted
from seamarkd.common.jobs import restarts_of
from seamarkd.views.activity import state_of
from seamarkd.views.protection import describe_protection, warnings
from seamarkd.views.status import (
    MEMBERS_SHOWN,
    DaemonRow,
    DatasetRow,
    GpuRow,
    JobRow,
    NodeRow,
    RankRow,
    ReplicaRow,
    Report,
    ranks_cell,
    version_of,
)
from seamarkd.views.text import date_and_time, duration, printable, step_text

ROWS_SHOWN = 50
"""Maximum number of rows without --verbose: for nodes, for jobs, and for the ranks of all jobs combined."""
JOBS_WITH_RANKS = 10
"""Maximum number of jobs whose ranks are shown without --verbose."""
SENTENCE_SHOWN = 1_000
"""Maximum length of a job's status message in the table. --json has the full text."""

LIVE_WIDTH = 24
"""Maximum column width in the live view, in characters. The last column takes the rest of the line."""
LIVE_PROBLEMS = 4
LIVE_NODES = ("node", "slots used", "last beat", "state")
LIVE_JOBS = ("job", "user", "submitted", "state", "ranks", "restarts", "step")
LIVE_RANKS = ("job", "rank", "node", "pid", "state", "step")


class Row(NamedTuple):
    """A table row, with its cells keyed by column title. A ``bad`` row is shown in red."""

    cells: dict[str, str]
    bad: bool = False


class Fault(NamedTuple):
    """A failure in the live view. ``at`` is its Unix time; -1 if unknown."""

    at: float
    text: str


def draw(report: Report, *, verbose: bool = False) -> Group:
    """The report as tables and lines."""
    parts: list[Table | Text | Group] = [Text(printable(text), style="bold red") for text in report.warnings]
    parts += [Text(printable(remark)) for remark in report.remarks]
    if report.daemons:
        parts.append(_table([_daemon(row) for row in report.daemons], () if verbose else ("epoch",)))
    limit = len(report.nodes) + len(report.gpus) + len(report.jobs) if verbose else ROWS_SHOWN
    parts += _limited([_node(row) for row in report.nodes], limit, optional=("agent version", "failures", "since"))
    parts += _limited([_gpus(row) for row in report.gpus], limit)
    parts += _limited([_job(row) for row in report.jobs], limit, optional=("user", "submitted", "priority"))
    parts += _commands(report.jobs, limit)
    parts += _protection(report.jobs, limit)
    if report.datasets:
        parts.append(_table([_dataset(row) for row in report.datasets]))
    if report.more_ended:
        parts.append(Text(f"  and {report.more_ended} more that ended", style="dim"))
    parts += _ranks_of_jobs(report, verbose=verbose)
    for job, replicas in report.replicas.items():
        parts.append(Text(f"\nreplicas of {printable(job)}: {printable(replicas.sentence)}", style="bold"))
        if replicas.rows:
            parts.append(_table([_replica(row) for row in replicas.rows]))
        if replicas.more:
            parts.append(Text(f"  and {replicas.more} more", style="dim"))
    if notes := report.of_severity("note"):
        parts += [Text("\nnotes", style="bold"), *(Text(printable(note.text)) for note in notes)]
    for job, standalone in report.standalone.items():
        parts += [Text(f"\nstandalone job {printable(job)}", style="bold"), draw(standalone.report, verbose=verbose)]
    return Group(*parts)


def _commands(jobs: list[JobRow], limit: int) -> list[Table | Text]:
    found = [Row({"job": row.status.job, "command": row.details.command}) for row in jobs if row.details.command]
    return [Text(), *_limited(found, limit)] if found else []


def _protection(jobs: list[JobRow], limit: int) -> list[Table | Text]:
    """Renders each active job's snapshot and checkpoint status. If truncated, jobs with warnings come first."""
    lines = ((row, describe_protection(row.status)) for row in jobs)
    found = [
        Row({"job": row.status.job, "what is safe": line}, bool(warnings(row.status))) for row, line in lines if line
    ]
    return [Text(), *_limited(found, limit)] if found else []


def _ranks_of_jobs(report: Report, *, verbose: bool) -> list[Table | Text]:
    """Renders a table of ranks for each job, starting with the jobs that are missing a rank."""
    parts: list[Table | Text] = []
    jobs = sorted(report.members, key=lambda job: not any(row.bad for row in report.members[job]))
    shown = jobs if verbose else jobs[:JOBS_WITH_RANKS]
    per_job = MEMBERS_SHOWN if verbose else max(1, ROWS_SHOWN // max(1, len(shown)))
    commands = {row.status.job for row in report.jobs if row.status.is_command}
    for job in shown:
        rows = [_rank(job, row) for row in report.members[job]]
        if rows:
            what = "commands" if job in commands else "ranks"
            parts.append(Text(f"\n{what} of {printable(job)}, worst first", style="bold"))
            parts.append(_table(rows[:per_job], hidden=("job",)))
        if more := report.more_members[job] + len(rows[per_job:]):
            parts.append(Text(f"  and {more} more", style="dim"))
    if len(jobs) > len(shown):
        more_jobs = counted(len(jobs) - len(shown), "more job")
        parts.append(Text(f"\nranks of {more_jobs}: --verbose shows all", style="dim"))
    return parts


def _limited(rows: list[Row], limit: int, optional: Sequence[str] = ()) -> list[Table | Text]:
    """A table of at most ``limit`` rows, the red ones first if some are left out. Empty optional columns are hidden."""
    hidden = [title for title in optional if not any(row.cells[title] for row in rows)]
    if len(rows) <= limit:
        return [_table(rows, hidden)] if rows else []
    worst = _worst_first(rows)
    red = sum(row.bad for row in worst[limit:])
    more = f"  and {len(rows) - limit} more, {red} of them in red: --verbose shows all"
    return [_table(worst[:limit], hidden), Text(more, style="dim")]


def _table(rows: list[Row], hidden: Sequence[str] = ()) -> Table:
    titles = [title for title in rows[0].cells if title not in hidden]
    table = Table(box=None, padding=(0, 2, 0, 0))
    for title in titles:
        table.add_column(title, overflow="fold")
    for row in rows:
        table.add_row(*(Text(printable(row.cells[title])) for title in titles), style="red" if row.bad else None)
    return table


def _worst_first(rows: Iterable[Row]) -> list[Row]:
    return sorted(rows, key=lambda row: not row.bad)


def draw_live(report: Report, faults: Sequence[Fault], *, clock: str, height: int) -> Group:
    """Renders the ``--watch`` view for a terminal with ``height`` lines. ``clock`` is the time in the header."""
    # On a host without a suite, the standalone jobs share the tables.
    reports = [standalone.report for standalone in report.standalone.values()] or [report]
    daemons = " · ".join(f"{row.role} {row.state}" for row in report.daemons)
    wrong = [*report.problems, *(text for part in reports for text in part.warnings)]
    lines = [_line(f"{clock}  {daemons}", bold=True)]
    lines += [_line(f"! {text}", bad=True) for text in wrong[:LIVE_PROBLEMS]]
    nodes = _worst_first(_node(row) for part in reports for row in part.nodes)
    jobs = _worst_first(_live_job(row) for part in reports for row in part.jobs)
    ranks = _worst_first(_rank(job, row) for part in reports for job, rows in part.members.items() for row in rows)
    sections = {
        "nodes": _lines(LIVE_NODES, nodes),
        "jobs": _job_lines(jobs),
        "ranks, worst first": _lines(LIVE_RANKS, ranks),
        "latest failures": [_line(f"{date_and_time(at) if at >= 0 else '-'}  {text}") for at, text in faults],
    }
    sections = {title: content for title, content in sections.items() if content}
    room = height - len(lines) - 2 * len(sections) - 1
    counts = share([len(content) for content in sections.values()], room)
    for (title, content), count in zip(sections.items(), counts, strict=True):
        left_out = len(content) - count
        lines += [Text(), _line(f"{title} ({counted(left_out, 'more line')})" if left_out else title, bold=True)]
        lines += content[:count]
    return Group(*lines[: max(1, height - 1)])


def share(wanted: Sequence[int], room: int) -> list[int]:
    """Distributes ``room`` lines among sections. Each gets what it wants, up to an equal share of the remainder."""
    given = [0] * len(wanted)
    left = max(0, room)
    for place, at in enumerate(sorted(range(len(wanted)), key=lambda at: wanted[at])):
        given[at] = min(wanted[at], left // (len(wanted) - place))
        left -= given[at]
    return given


def _job_lines(rows: list[Row]) -> list[Text]:
    """Two lines for each job: the second one says what it does or waits for."""
    if not rows:
        return []
    titles, *lines = _lines(LIVE_JOBS, rows)
    details = [_line(f"    {row.cells['details']}", bad=row.bad) for row in rows]
    return [titles, *(line for pair in zip(lines, details, strict=True) for line in pair if line.plain.strip())]


def _lines(titles: Sequence[str], rows: list[Row]) -> list[Text]:
    """Renders a header line and one line per row. Bad rows are marked with ``!``, which is visible without colour."""
    if not rows:
        return []
    table = [titles, *([printable(row.cells[title]) for title in titles] for row in rows)]
    widths = [min(LIVE_WIDTH, max(cell_len(cells[at]) for cells in table)) for at in range(len(titles) - 1)]
    head, *lines = ("  ".join([*map(set_cell_size, cells, widths), cells[-1]]) for cells in table)
    return [
        _line(f"  {head}", dim=True),
        *(_line(f"{'!' if row.bad else ' '} {line}", bad=row.bad) for row, line in zip(rows, lines, strict=True)),
    ]


def _line(text: str, *, bad: bool = False, bold: bool = False, dim: bool = False) -> Text:
    style = "red" if bad else "bold" if bold else "dim" if dim else ""
    return Text(printable(text), style=style, no_wrap=True, overflow="ellipsis")


def _daemon(row: DaemonRow) -> Row:
    answer = row.answer
    cells = {
        "daemon": row.role,
        "state": row.state,
        "pid": str(answer.pid) if answer else "",
        "up for": duration(answer.uptime) if answer else "",
        "version": version_of(answer.software) if answer else "",
        "epoch": str(answer.epoch) if answer else "",
        "problem": row.details,
    }
    return Row(cells, row.bad)


def _node(row: NodeRow) -> Row:
    cells = {
        "node": row.name,
        "slots used": row.slots,
        "last beat": "" if row.beat_age is None else duration(row.beat_age),
        "agent version": row.version,
        "failures": row.faults,
        "since": row.since,
        "state": row.state,
    }
    return Row(cells, row.bad)


def _gpus(row: GpuRow) -> Row:
    ranks = ",".join(map(str, row.ranks))
    return Row({"node": row.node, "GPUs": ",".join(row.gpus), "job": row.job or "(free)", "ranks": ranks})


def _job(row: JobRow) -> Row:
    job, submitted_at = row.status, row.details.submitted_at
    cells = {
        "job": job.job,
        "user": row.user,
        "submitted": date_and_time(submitted_at) if submitted_at >= 0 else "",
        "priority": str(job.priority or ""),
        "state": state_of(job),
        "iteration": str(max(job.iteration, 0)),
        "restarts": str(restarts_of(job)),
        "ranks": ranks_cell(job),
        "step": str(job.step),
        "details": shortened(row.sentence, SENTENCE_SHOWN),
    }
    return Row(cells, row.bad)


def _live_job(row: JobRow) -> Row:
    """Returns a job's row in the live view. A normally running job shows its snapshot and checkpoint status."""
    cells, bad = _job(row)
    line = describe_protection(row.status) if row.is_calm else ""
    return Row(cells | {"details": line or cells["details"]}, bad)


def _dataset(row: DatasetRow) -> Row:
    dataset = row.status
    cells = {
        "job": row.job,
        "data set": dataset.name,
        "shards": str(dataset.total),
        "progress": f"{100 * dataset.done / dataset.total:.1f} %" if dataset.total else "",
        "done": str(dataset.done),
        "leased": str(dataset.leased),
        "quarantined": str(dataset.quarantined),
        "failed": str(dataset.failed),
        "skipped batches": str(dataset.skipped),
    }
    return Row(cells, row.bad)


def _rank(job: str, row: RankRow) -> Row:
    member = row.status
    cells = {
        "job": job,
        "rank": str(member.rank),
        "node": member.node,
        "pid": str(member.pid),
        "state": row.state,
        "step": step_text(member.step),
    }
    return Row(cells, row.bad)


def _replica(row: ReplicaRow) -> Row:
    cells = {
        "replica": row.name,
        "last beat": duration(row.status.beat_age) if row.status else "",
        "step": step_text(row.status.step) if row.status else "",
        "state": row.state,
        "reason": row.reason,
    }
    return Row(cells, row.bad)
