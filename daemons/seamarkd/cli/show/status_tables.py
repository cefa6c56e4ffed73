"""Draws the report of ``seamark status`` for a terminal. Text of jobs is printed without control characters."""

from __future__ import annotations

from rich.console import Group
from rich.table import Table
from rich.text import Text

from seamarkd.views.status import MEMBERS_SHOWN, Report, Row
from seamarkd.views.text import printable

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
