"""Builds the view model of a job's page, without I/O."""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping
from typing import NamedTuple

from seamark._protocol.messages import (
    CLOSE,
    CONTINUED_WITHOUT,
    DIFFERS,
    EQUIVALENT,
    IDENTICAL,
    IS_RUNNING,
    Incident,
    JobStatus,
    MemberStatus,
    Pace,
    ResumeCheck,
)
from seamarkd.common.detectors import is_bad_step, is_planned
from seamarkd.common.jobs import first_line
from seamarkd.common.timeline import cost, format_duration, outcome, pause, segments, total
from seamarkd.views.activity import KINDS_OF_RESTARTS, activity_of
from seamarkd.views.checks import counts_line, suspect_lines
from seamarkd.views.failures import (
    describe,
    first_check,
    further_failures,
    grouped,
    has_phases,
    subject_of,
    what_followed,
)
from seamarkd.views.pace import describe_slowness, has_changed, step_time
from seamarkd.views.protection import fault_cost, protection_facts, warnings
from seamarkd.views.status import rank_row, worst_first
from seamarkd.views.text import step_text
from seamarkd.web.loss_chart import LossChart, job_chart, resume_chart
from seamarkd.web.step_chart import Chart, Event, risk_chart, step_chart
from seamarkd.web.tones import Tone, tone_of

INCIDENTS_SHOWN = 20
RANKS_SHOWN = 100
CONSEQUENCES_SHOWN = 10


class Phase(NamedTuple):
    """A restart phase drawn as a bar. ``left`` and ``width`` are in thousandths of the restart's duration."""

    name: str
    milliseconds: str
    left: int
    width: int
    last: str
    """The rank that finished this phase last."""


class IncidentView(NamedTuple):
    """The display data for one incident: its root cause, consequences and recovery."""

    number: int
    at: float | None
    cause: str
    details: str
    """The cause's text after its first line. For a hang, it shows where each rank was."""
    check: str
    """Advice on what to check if the cause is external."""
    also: list[str]
    consequences: list[str]
    more_consequences: int
    duration: str
    cost: str
    is_over: bool
    """Whether all ranks have completed a step since the incident."""
    followed: list[str]
    """The incident's outcome in words."""
    outcome: list[tuple[str, str]]
    pause: str
    phases: list[Phase]


class CheckView(NamedTuple):
    """The verdict on one resume, with the chart of the compared steps."""

    check: ResumeCheck
    tone: Tone
    suspects: list[str]
    chart: LossChart | None


class RankLine(NamedTuple):
    """A rank in the list of ranks."""

    rank: int
    node: str
    pid: int
    state: str
    is_bad: bool
    step: str
    faults: int
    """The number of listed incidents that this rank caused."""
    last_fault: str
    computes: str = ""
    """The rank's formatted compute time per step, or empty if unknown."""
    computes_width: int = 0
    """The rank's compute time per step, as a percentage of the slowest rank's."""
    is_awaited: bool = False


class JobView(NamedTuple):
    """The content of a job's page."""

    status: JobStatus
    tone: Tone
    sentence: str
    """The reason why the job ended, or its current activity; empty if it simply runs."""
    restarts: list[tuple[str, int]]
    losses_without_replacement: int
    incidents: list[IncidentView]
    """The job's most recent incidents, newest first."""
    older: int
    ranks: list[RankLine]
    """The rows of the rank table, with problem ranks first."""
    more_ranks: int
    command: str
    chart: Chart | None
    risk: Chart | None
    warnings: list[str]
    """The job's warnings, including one for a rank that has always been slower than the others."""
    fault_cost: str
    protection: list[tuple[str, str]]
    notes: list[str]
    losses: LossChart | None
    checks: list[CheckView]
    """The verdicts on the job's resumes, newest first."""
    counts: str


def job_view(
    status: JobStatus,
    incidents: list[Incident],
    members: list[MemberStatus],
    unix_time: Callable[[float], float | None],
    *,
    dates: Mapping[int, float] | None = None,
    finished: Collection[str] = (),
    every_rank: bool = False,
    pace: Pace | None = None,
) -> JobView:
    """Builds the content of a job's page.

    Args:
        status: the job's status.
        incidents: the latest incidents, oldest first, each with all times on one clock.
        members: the job's ranks.
        unix_time: converts a timestamp of the lighthouse's clock to Unix time.
        dates: maps incident numbers to Unix times. Preferred, since the lighthouse's clock may have changed.
        finished: members that have done their work.
        every_rank: whether to show all ranks.
        pace: the job's step times, or None if the coordinator's release does not report them.
    """
    sentence = status.result or activity_of(status)
    slowness = status.slowness
    shown = incidents[-INCIDENTS_SHOWN:][::-1]
    awaited = slowness.rank if slowness else -1
    ranks = rank_lines(members, incidents, finished, pace.computes if pace else {}, awaited, is_paused=status.is_paused)
    limit = len(ranks) if every_rank else RANKS_SHOWN

    def date(incident: Incident) -> float | None:
        return (dates or {}).get(incident.number) or unix_time(incident.failures[0].published_at)

    events = _events(pace, [(date(incident), incident) for incident in incidents]) if pace else []
    checks = pace.checks if pace else []
    uneven = [describe_slowness(slowness)] if slowness and not has_changed(slowness) else []
    return JobView(
        status=status,
        tone=tone_of(status, sentence, len(finished)),
        sentence="" if status.activity == IS_RUNNING else sentence,
        restarts=[(f"Restarts {words}", status.outcomes.get(kind, 0)) for kind, words in KINDS_OF_RESTARTS.items()],
        losses_without_replacement=status.outcomes.get(CONTINUED_WITHOUT, 0),
        incidents=[_incident(incident, date(incident)) for incident in shown],
        older=status.incidents - len(shown),
        ranks=ranks[:limit],
        more_ranks=len(ranks[limit:]),
        command=pace.command if pace else "",
        chart=step_chart(pace, events) if pace else None,
        risk=risk_chart(pace, events) if pace else None,
        warnings=[*warnings(status).values(), *uneven],
        fault_cost=fault_cost(status),
        protection=protection_facts(status),
        notes=status.notes,
        losses=job_chart(pace.losses, [check.verdict for check in checks]) if pace else None,
        checks=[_check(check) for check in reversed(checks)],
        counts=counts_line(status.checks.counts) if status.checks else "",
    )


def _check(check: ResumeCheck) -> CheckView:
    verdict = check.verdict
    is_right = verdict.outcome in (IDENTICAL, CLOSE, EQUIVALENT)
    tone: Tone = "bad" if verdict.outcome == DIFFERS else "good" if is_right else "quiet"
    return CheckView(check, tone, suspect_lines(verdict), resume_chart(verdict))


def _events(pace: Pace, incidents: list[tuple[float | None, Incident]]) -> list[Event]:
    causes = [(at, incident.failures[0]) for at, incident in incidents if at is not None]
    restarts = [Event(at, "planned" if is_planned(cause) else "fault", describe(cause)) for at, cause in causes]
    return [*restarts, *(Event(move.at, "move", f"ranks have moved to {move.node}") for move in pace.moves)]


def rank_lines(
    members: list[MemberStatus],
    incidents: list[Incident],
    finished: Collection[str],
    computes: Mapping[str, float],
    awaited: int,
    *,
    is_paused: bool,
) -> list[RankLine]:
    """Builds the rank table: missing ranks first, then the straggler, ranks with faults, and the rest by step."""
    longest = max(computes.values(), default=0.0)
    faults: dict[str, list[str]] = {}
    for incident in incidents:
        root = incident.failures[0]
        # The other failures follow from the first, unless they are ranks of the same lost node.
        for failure in (one for one in incident.failures if one is root or one.cause.kind == root.cause.kind == "node"):
            if not is_planned(failure) and not is_bad_step(failure.cause):
                faults.setdefault(failure.member, []).append(first_line(failure.cause.text))

    def order(member: MemberStatus) -> tuple[bool, bool, int, int, int]:
        is_there, is_fast, step, rank = worst_first(finished, awaited, member)
        return is_there, is_fast, -len(faults.get(member.member, [])), step, rank

    lines = []
    for member in sorted(members, key=order):
        own = faults.get(member.member, [])
        _, state, is_bad = rank_row(member, finished, awaited, is_paused=is_paused)
        step = step_text(member.step)
        last = own[-1] if own else ""
        line = RankLine(member.rank, member.node, member.pid, state, is_bad, step, len(own), last)
        if seconds := computes.get(member.member):
            width = round(100 * seconds / longest)
            line = line._replace(computes=step_time(seconds), computes_width=width, is_awaited=member.rank == awaited)
        lines.append(line)
    return lines


def _incident(incident: Incident, at: float | None) -> IncidentView:
    first, stamps = incident.failures[0], incident.stamps
    rows = segments(incident) if has_phases(incident) else []
    seconds = total(rows)
    consequences = [f"{subject_of(failure)}: {first_line(failure.cause.text)}" for failure in incident.consequences]
    phases = []
    for row in rows:
        if row.end is None or row.duration is None:
            phases.append(Phase(row.name, "not observed", 0, 0, ""))
            continue
        left = round(1_000 * row.begin / seconds) if seconds else 0
        width = round(1_000 * row.duration / seconds) if seconds else 0
        last = "" if row.rank is None else f"rank {row.rank}"
        phases.append(Phase(row.name, f"{row.duration * 1e3:.1f} ms", min(left, 996), max(width, 4), last))
    return IncidentView(
        number=incident.number,
        at=at,
        cause=describe(first),
        details="\n".join(first.cause.text.strip().splitlines()[1:]),
        check=first_check(first),
        also=[describe(*others) for others in grouped(further_failures(incident))],
        consequences=consequences[:CONSEQUENCES_SHOWN],
        more_consequences=len(consequences[CONSEQUENCES_SHOWN:]),
        duration=format_duration(seconds) if rows else "",
        cost=cost(incident) if rows and stamps else "",
        is_over=len(stamps) >= len(incident.members) and all(times.first_step >= 0 for times in stamps.values()),
        followed=what_followed(incident),
        outcome=outcome(incident),
        pause=format_duration(paused) if (paused := pause(incident) or seconds) else "",
        phases=phases,
    )
