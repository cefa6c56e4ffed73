"""Prints incidents and decisions about shards for ``seamark why``."""

from __future__ import annotations

from rich.console import Console
from rich.table import Table
from rich.text import Text

from seamark._base.shell import seamark_command
from seamark._base.shortening import WHOLE_LIST
from seamark._protocol.messages import DIFFERS, Failure, Incident, ResumeCheck, ShardDecision
from seamarkd.cli.job_history import PastJob
from seamarkd.cli.show.history import History, Target
from seamarkd.common.counts import counted
from seamarkd.common.jobs import first_line
from seamarkd.common.timeline import Segment, beginning, cost, on_one_clock, outcome, segments, total
from seamarkd.views.checks import suspect_lines, verdict_line
from seamarkd.views.failures import (
    describe,
    first_check,
    further_failures,
    grouped,
    has_phases,
    subject_of,
    what_followed,
)
from seamarkd.views.text import date_and_time, printable, styled

BAR_WIDTH = 24
INCIDENTS_SHOWN = 20
DECISION_LIMIT = 20


def show_decisions(console: Console, target: Target, decisions: list[ShardDecision], now: float) -> None:
    """Prints how failed shards were retried: all decisions about one shard or rank, else the latest ones."""
    if not decisions:
        if target.dataset:
            subject = f"shard {target.shard}" if target.shard >= 0 else "no shard"
            console.print(styled(f"{subject} of {target.dataset} {'never ' if target.shard >= 0 else ''}failed"))
        return
    shown = decisions if target.shard >= 0 or target.rank is not None else decisions[-DECISION_LIMIT:]
    console.print()
    failures = "1 failure" if len(decisions) == 1 else f"{len(decisions)} failures, oldest first"
    console.print(f"[bold]shards[/]: {failures}", highlight=False)
    if len(shown) < len(decisions):
        command = seamark_command("why", target.job, "--json")
        console.print(styled(f"  the last {len(shown)} of {len(decisions)}; {command} has all"), soft_wrap=True)
    table = Table(box=None, padding=(0, 1, 0, 2))
    for name in ("when", "shard", "failed on", "decision and reason"):
        table.add_column(name, no_wrap=name in ("when", "shard"), overflow="fold")
    for decision in shown:
        batch = f" batch {decision.batch}" if decision.batch >= 0 else ""
        where = f"{decision.dataset}/{decision.shard}{batch}"
        rank = f"rank {decision.member.rpartition('/')[2]} on {decision.node}"
        when = (
            date_and_time(decision.unix, seconds=True)
            if decision.unix >= 0
            else f"{max(0.0, now - decision.at):.1f} s ago"
        )
        cells = (when, where, rank, decision.reason)
        table.add_row(*(Text(printable(cell)) for cell in cells))
    console.print(table)


def show_notes(console: Console, notes: list[str]) -> None:
    """Prints the ranks' warnings in full, including lists that were truncated in the job's terminal output."""
    if notes:
        console.print("\nthe job's notes, oldest first. Each was true when it was printed:", soft_wrap=True)
    for note in notes:
        console.print(Text(printable("note: " + note.replace(WHOLE_LIST, ". All of them: "))), soft_wrap=True)


def show_past_jobs(console: Console, jobs: list[PastJob], *, are_all: bool) -> None:
    """Prints how each job has ended, and its incidents. ``are_all`` is False if a later job follows."""
    for at, job in enumerate(jobs):
        is_last = are_all and all(later.run != job.run for later in jobs[at + 1 :])
        history = History(job.summary(is_last=is_last), job.incidents, [], 0.0, job.dates, checks=job.checks)
        show_incidents(console, job.name, history, every_rank=False, is_one_of_several=True)
        console.print()


def show_incidents(
    console: Console, job: str, history: History, *, every_rank: bool, is_one_of_several: bool = False
) -> None:
    """Prints the incidents of a job; ``every_rank`` adds the times of each rank."""
    incidents, count = history.incidents, history.count
    never = "no restart within this job" if is_one_of_several else "no failure and no restart"
    times = {0: never, 1: "interrupted once"}.get(count, f"interrupted {count} times")
    console.print(styled((job, "bold"), f" {history.summary}; {times}"))
    shown = incidents[-INCIDENTS_SHOWN:]
    if len(shown) < len(incidents):
        others = f"--incident N shows an older one, {seamark_command('why', job, '--json')} has all"
        console.print(styled(f"the last {len(shown)} of {len(incidents)}; {others}"), soft_wrap=True)
    numbers = {incident.number for incident in shown}
    for check in history.checks:
        # A difference stays visible when its incident is left out.
        if not check.incident or (check.incident not in numbers and check.verdict.outcome == DIFFERS):
            _show_check(console, check)
    for incident in shown:
        _show_incident(console, on_one_clock(incident), history, every_rank=every_rank)
        for check in history.checks:
            if check.incident == incident.number:
                _show_check(console, check)


def _show_check(console: Console, check: ResumeCheck) -> None:
    verdict = check.verdict
    style = "yellow" if verdict.outcome == DIFFERS else ""
    # The next incident has the text of such a fall as its cause.
    line = "the check of the resume has restarted the job" if verdict.restarts else verdict_line(verdict)
    console.print(styled("   ", (line, style)), soft_wrap=True)
    for line in suspect_lines(check.verdict):
        console.print(styled(f"   {line}"), soft_wrap=True)


def _show_incident(console: Console, incident: Incident, history: History, *, every_rank: bool) -> None:
    first, date = incident.failures[0], history.dates.get(incident.number)
    when = f" {date_and_time(date, seconds=True)}" if date else ""
    console.print()
    console.print(styled((f"#{incident.number}", "bold"), f"{when} {describe(first)}"))
    _explain_hang(console, first)
    if check := first_check(first):
        console.print(styled(f"   {check}"))
    for others in grouped(further_failures(incident)):
        console.print(styled(f"   also {describe(*others)}"))
        _explain_hang(console, others[0])
    for others in grouped(incident.consequences):
        console.print(styled(f"   consequence: {subject_of(*others)}: {first_line(others[0].cause.text)}"))
    facts = [f"{name}: {text}" for name, text in outcome(incident)]
    for line in what_followed(incident):
        console.print(styled(f"   {line}"))
    if not has_phases(incident):
        for line in facts:
            console.print(styled(f"   {line}"))
        return
    rows = segments(incident)
    seconds = total(rows)
    detected = f"   seen by {first.detector}; iteration {incident.iteration} → {incident.next_iteration}, "
    ranks = counted(len(incident.members), "rank")
    console.print(styled(f"{detected}{ranks}, ", (f"{seconds * 1e3:.1f} ms", "bold"), " in all"))
    for line in [f"cost: {cost(incident)}", *facts] if incident.stamps else ():
        console.print(styled(f"   {line}"))
    console.print(_phases(rows, seconds))
    if every_rank:
        console.print(_ranks(incident))


def _explain_hang(console: Console, failure: Failure) -> None:
    """Prints which ranks a hanging job waits for, and where each rank is."""
    for place in failure.places:
        console.print(styled(f"   {place.text}"))
        for caller in place.callers:
            console.print(styled(f"     called from {caller}"))


def _phases(rows: list[Segment], seconds: float) -> Table:
    table = Table(box=None, padding=(0, 1, 0, 2))
    table.add_column("phase", no_wrap=True)
    table.add_column("ms", justify="right", no_wrap=True)
    table.add_column("at", justify="right", no_wrap=True)
    table.add_column("", no_wrap=True)
    table.add_column("last", no_wrap=True)
    for row in rows:
        if row.end is None:
            table.add_row(row.name, "", "", Text("not observed", style="dim"), "")
            continue
        left = min(int(BAR_WIDTH * row.begin / seconds), BAR_WIDTH - 1) if seconds else 0
        right = round(BAR_WIDTH * row.end / seconds) if seconds else 0
        bar = " " * left + "█" * max(1, right - left)
        table.add_row(
            row.name,
            f"{(row.end - row.begin) * 1e3:.1f}",
            f"{row.end * 1e3:.1f}",
            Text(bar.ljust(BAR_WIDTH), style="cyan"),
            "" if row.rank is None else f"rank {row.rank}",
        )
    return table


def _ranks(incident: Incident) -> Table:
    start = beginning(incident)
    table = Table(box=None, padding=(0, 1, 0, 2), title="each rank, ms since the failure", title_justify="left")
    for name in ("rank", "forked", "notified", "aborted", "left", "joined", "quorum", "group", "step"):
        table.add_column(name, justify="right")
    for rank, member in enumerate(incident.members):
        stamps = incident.stamps.get(member.member)
        times = [incident.started.get(member.member, -1.0)]
        if stamps is not None:
            times += [stamps.told, stamps.aborted, stamps.left, stamps.joined]
            times += [stamps.answered, stamps.group_ready, stamps.first_step]
        table.add_row(str(rank), *("-" if time < 0 else f"{(time - start) * 1e3:.1f}" for time in times))
    return table
