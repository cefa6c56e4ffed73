"""Builds the view models of the overview and the node list, without I/O.

Problems are identified by the same rules as in ``seamark status``.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from itertools import groupby
from typing import NamedTuple

from seamark._base.shortening import shortened
from seamark._protocol.messages import UNDECIDED, CoordinatorStatus, JobDetails, LighthouseStatus
from seamarkd.common.counts import counted
from seamarkd.common.detectors import is_bad_step
from seamarkd.common.jobs import ENDED, FAILED_STATES, first_line
from seamarkd.views.activity import state_of
from seamarkd.views.failures import describe, outcome_in_words
from seamarkd.views.protection import describe_protection, warnings
from seamarkd.views.status import JobRow, NodeRow, Report, assess, ranks_cell
from seamarkd.web.recent_faults import Fault
from seamarkd.web.tones import TONES, Tone, tone_of

FAULTS_SHOWN = 12
NODES_SHOWN = 12
SENTENCE_SHOWN = 300


class Problem(NamedTuple):
    """A problem message, and the job whose page has the details, if any."""

    text: str
    job: str = ""


class JobLine(NamedTuple):
    """A job in the list of jobs."""

    name: str
    user: str
    priority: int
    state: str
    tone: Tone
    ranks: str
    step: int
    interruptions: int
    began: float
    """The Unix time at which the job was submitted, or -1.0 if unknown."""
    sentence: str
    protection: str


class FaultLine(NamedTuple):
    """A fault in the list of faults; ``key`` distinguishes it from the others."""

    key: str
    at: float | None
    job: str
    text: str
    outcome: str


class Overview(NamedTuple):
    """The content of the overview page."""

    problems: list[Problem]
    warnings: list[Problem]
    """Warnings about running jobs that are slow, stalled, or less protected than they should be."""
    failed: list[Problem]
    """Recently failed jobs. These concern the jobs' users and do not count as cluster problems."""
    title: str
    notes: list[str]
    knows_jobs: bool
    """Whether the coordinator responded, so that the job list is available."""
    jobs: list[JobLine]
    more_ended: int
    faults: list[FaultLine]
    nodes: list[NodeRow]
    node_count: int
    nodes_with_problem: int
    slots: str
    has_daemons: bool = True
    """False if neither a cluster nor a job runs on this host."""


def overview(
    coordinator: CoordinatorStatus | str,
    lighthouse: LighthouseStatus | str,
    faults: Iterable[Fault],
    exposed: Sequence[str] = (),
) -> Overview:
    """Builds the overview page. ``exposed`` lists the addresses that other machines can reach without keys."""
    report = assess(coordinator, lighthouse, exposed)
    submitted = {} if isinstance(coordinator, str) else _submission_times(coordinator)
    capacity = [] if isinstance(coordinator, str) else coordinator.nodes
    active = [_job_line(row) for row in report.jobs if row.status.state not in ENDED]
    ended = [row for row in reversed(report.jobs) if row.status.state in ENDED]
    failed = [row.status for row in ended if row.status.state in FAILED_STATES]
    nodes = node_lines(report)
    of_jobs = [Problem(shortened(text, SENTENCE_SHOWN), job) for _, text, job in report.of_severity("warning") if job]
    return Overview(
        # Replica groups can run without a coordinator. Such a job has no page to link to.
        problems=[
            Problem(shortened(text, SENTENCE_SHOWN), job if job in submitted else "")
            for _, text, job in report.of_severity("problem")
        ],
        warnings=of_jobs,
        failed=[Problem(f"job {job.job} failed: {_short(job.result)}", job.job) for job in failed],
        title=_title(len(report.problems), len({warning.job for warning in of_jobs}), len(failed)),
        # Notes about a job are on its own page.
        notes=[note.text for note in (*report.of_severity("warning"), *report.of_severity("remark")) if not note.job],
        knows_jobs=not isinstance(coordinator, str),
        jobs=[*sorted(active, key=lambda line: (TONES.index(line.tone), -line.began)), *map(_job_line, ended)],
        more_ended=report.more_ended,
        faults=_fault_lines(faults, submitted)[:FAULTS_SHOWN],
        nodes=nodes[:NODES_SHOWN],
        node_count=len(nodes),
        nodes_with_problem=sum(node.bad for node in nodes),
        slots=f"{sum(node.used for node in capacity)} of {sum(node.slots for node in capacity)}",
    )


def empty_overview(*notes: str) -> Overview:
    """Builds the overview page of a host on which neither a cluster nor a job runs."""
    return Overview([], [], [], "Nothing runs here", [*filter(None, notes)], False, [], 0, [], [], 0, 0, "", False)


def _title(problems: int, warned: int, failed: int) -> str:
    """The heading, which counts the problems, the jobs with a warning, and the failed ones."""
    if not (problems or warned or failed):
        return "Everything works"
    parts = [
        counted(problems, "problem") if problems else "The cluster works",
        f"{warned} {'jobs need' if warned > 1 else 'job needs'} a look" if warned else "",
        counted(failed, "failed job") if failed else "",
    ]
    return ", ".join(filter(None, parts))


def node_lines(report: Report) -> list[NodeRow]:
    """All nodes, worst first."""
    return sorted(report.nodes, key=lambda row: TONES.index(row.health))


def _job_line(row: JobRow) -> JobLine:
    job = row.status
    sentence = "" if row.is_calm else row.sentence
    return JobLine(
        name=job.job,
        user=row.user,
        priority=job.priority,
        state=state_of(job),
        tone=tone_of(job, row.sentence, len(row.details.finished)),
        ranks=ranks_cell(job),
        step=job.step,
        interruptions=job.incidents,
        began=row.details.submitted_at,
        sentence=_short(next(iter(warnings(job).values()), sentence)),
        protection=describe_protection(job),
    )


def _submission_times(coordinator: CoordinatorStatus) -> dict[str, float]:
    """Returns the Unix time at which each job was submitted, or -1.0 if that is unknown."""
    return {job.job: coordinator.details.get(job.job, JobDetails()).submitted_at for job in coordinator.jobs}


def _fault_lines(faults: Iterable[Fault], submitted: Mapping[str, float]) -> list[FaultLine]:
    """Builds the fault list, merging a job's consecutive identical faults into one row with the latest time.

    Faults of an earlier job with the same name are omitted, because the coordinator no longer knows that job.
    """
    lines = []
    present = (fault for fault in faults if fault.at is None or fault.at >= submitted.get(fault.job, -1.0))
    for _, same in groupby(present, key=lambda fault: (fault.job, _fault_line(fault).text)):
        last, *others = same
        line = _fault_line(last)
        # Each rank reports a bad step, so their number says nothing.
        counts = others and not is_bad_step(last.failure.cause)
        lines.append(line._replace(text=f"{line.text} ({len(others) + 1} times)") if counts else line)
    return lines


def _fault_line(fault: Fault) -> FaultLine:
    outcome = "" if fault.outcome == UNDECIDED else outcome_in_words(fault.outcome)
    text = describe(fault.failure)
    if fault.failure.cause.kind == "hang" and fault.failure.places:
        text = f"hang on {fault.failure.node}: {fault.failure.places[0].text}"
    # All ranks of a lost node are lost in the same moment.
    key = f"{fault.failure.member}-{fault.failure.published_at:.6f}"
    return FaultLine(key, fault.at, fault.job, shortened(text, SENTENCE_SHOWN), outcome)


def _short(text: str) -> str:
    return shortened(first_line(text), SENTENCE_SHOWN)
