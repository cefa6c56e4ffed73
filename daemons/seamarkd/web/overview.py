"""What the overview and the list of nodes show. Pure: the same rules as ``seamark status`` say what is a problem."""

from __future__ import annotations

import math
from collections.abc import Iterable, Mapping, Sequence
from itertools import groupby
from typing import NamedTuple

from seamark.protocol.messages import CoordinatorStatus, JobDetails, JobStatus, LighthouseStatus
from seamark.shortening import shortened
from seamarkd.cli.show.why_output import describe
from seamarkd.common.jobs import ENDED, first_line
from seamarkd.config.shared_suite import guest_id
from seamarkd.views.status import Report, Row, assess, ended_jobs, present_sentence
from seamarkd.views.text import user_name
from seamarkd.web.recent_faults import Fault
from seamarkd.web.tones import FAILED, TONES, Tone, tone_of

ENDED_SHOWN = 10
FAULTS_SHOWN = 12
NODES_SHOWN = 12
SENTENCE = 300
RUNS = "runs"
"""The sentence of a job without news."""


class Problem(NamedTuple):
    """A sentence, and the page that says more."""

    text: str
    job: str = ""


class JobLine(NamedTuple):
    """A job in the list of jobs."""

    name: str
    user: str
    state: str
    tone: Tone
    ranks: str
    step: int
    interruptions: int
    began: float
    """Unix time of its submission; -1.0 if unknown."""
    sentence: str


class NodeLine(NamedTuple):
    """A node in the list of nodes."""

    name: str
    slots: str
    faults: str
    since: str
    state: str
    tone: Tone


class FaultLine(NamedTuple):
    """A fault in the list of faults; ``key`` distinguishes it from the others."""

    key: str
    at: float | None
    job: str
    text: str
    outcome: str


class Run(NamedTuple):
    """When the job that has a name now was submitted, and when it failed for good, as Unix times."""

    began: float
    """-1.0 if unknown."""
    failed: float
    """Infinite if it did not fail."""


class Overview(NamedTuple):
    """The content of the first page."""

    problems: list[Problem]
    failed: list[Problem]
    """Jobs that have failed lately: a problem of their users, not of the suite."""
    title: str
    notes: list[str]
    knows_jobs: bool
    """The coordinator answers."""
    jobs: list[JobLine]
    more_ended: int
    faults: list[FaultLine]
    nodes: list[NodeLine]
    node_count: int
    nodes_with_problem: int
    slots: str


def overview(
    coordinator: CoordinatorStatus | str,
    lighthouse: LighthouseStatus | str,
    faults: Iterable[Fault],
    exposed: Sequence[str] = (),
) -> Overview:
    """The first page; ``exposed`` are addresses that other machines can reach without keys."""
    report = assess(coordinator, lighthouse, exposed)
    known = [] if isinstance(coordinator, str) else coordinator.jobs
    names = {job.job for job in known}
    ended = [] if isinstance(coordinator, str) else ended_jobs(coordinator)[::-1]
    nodes = node_lines(report)
    failed = [job for job in ended[:ENDED_SHOWN] if job.state in FAILED]
    waiting = {} if isinstance(lighthouse, str) else lighthouse.waiting
    runs = {job.job: _run(job, coordinator.details) for job in known} if not isinstance(coordinator, str) else {}
    places = [] if isinstance(coordinator, str) else coordinator.nodes
    lines = {} if isinstance(coordinator, str) else {job.job: _job_line(job, coordinator, waiting) for job in known}
    living = [lines[job.job] for job in known if job.state not in ENDED]
    return Overview(
        problems=[_linked(problem, names) for problem in report.problems],
        failed=[Problem(f"job {job.job} failed: {_short(job.result)}", job.job) for job in failed],
        title=_title(len(report.problems), len(failed)),
        # The notices of jobs are on their pages.
        notes=[note for note in (*report.notes, *report.remarks) if _linked(note, names).job == ""],
        knows_jobs=not isinstance(coordinator, str),
        jobs=[
            *sorted(living, key=lambda line: (TONES.index(line.tone), -line.began)),
            *(lines[job.job] for job in ended[:ENDED_SHOWN]),
        ],
        more_ended=max(0, len(ended) - ENDED_SHOWN),
        faults=_fault_lines(faults, runs)[:FAULTS_SHOWN],
        nodes=nodes[:NODES_SHOWN],
        node_count=len(nodes),
        nodes_with_problem=sum(node.tone == "bad" for node in nodes),
        slots=f"{sum(node.used for node in places)} of {sum(node.slots for node in places)}",
    )


def _title(problems: int, failed: int) -> str:
    """How many entries follow."""
    if not problems and not failed:
        return "Everything works"
    parts = [
        f"{problems} problem{'s' * (problems > 1)}" if problems else "The suite works",
        f"{failed} failed job{'s' * (failed > 1)}" if failed else "",
    ]
    return ", ".join(filter(None, parts))


def node_lines(report: Report) -> list[NodeLine]:
    """All nodes, worst first."""
    return sorted(map(_node_line, report.nodes), key=lambda line: TONES.index(line.tone))


def _job_line(job: JobStatus, coordinator: CoordinatorStatus, waiting: Mapping[str, str]) -> JobLine:
    """A job as one line; ``waiting`` says what its quorum waits for."""
    about = coordinator.details.get(job.job, JobDetails())
    guest = coordinator.users.get(job.job)
    sentence = present_sentence(job, waiting)
    return JobLine(
        name=job.job,
        user=user_name(guest_id(guest)) if guest else about.user,
        state=job.state.lower(),
        tone=tone_of(job, sentence, len(about.finished)),
        ranks=f"{job.alive}/{job.world_size}",
        step=job.step,
        interruptions=job.incidents,
        began=about.submitted_at,
        sentence="" if sentence == RUNS else _short(sentence),
    )


def _node_line(row: Row) -> NodeLine:
    name, slots, _, _, faults, since, state = row.cells
    tone: Tone = "bad" if row.bad else "good" if state == "ok" else "warn"
    return NodeLine(name, slots, faults, since, state, tone)


def _run(job: JobStatus, details: Mapping[str, JobDetails]) -> Run:
    """The present run of a job's name."""
    began = details.get(job.job, JobDetails()).submitted_at
    return Run(began, began + job.running_for if began >= 0 and job.state in FAILED else math.inf)


def _fault_lines(faults: Iterable[Fault], runs: Mapping[str, Run]) -> list[FaultLine]:
    """The faults; equal ones of a job that follow each other are one line, with the time of the last.

    Those of an earlier job of the same name are left out: the coordinator has forgotten it.
    """
    unknown = Run(-1.0, math.inf)
    lines = []
    found = [(fault, runs.get(fault.job, unknown)) for fault in faults]
    present = (_fault_line(fault, run) for fault, run in found if fault.at is None or fault.at >= run.began)
    for _, same in groupby(present, key=lambda line: (line.job, line.text)):
        last, *others = same
        lines.append(last._replace(text=f"{last.text} ({len(others) + 1} times)") if others else last)
    return lines


def _fault_line(fault: Fault, run: Run) -> FaultLine:
    back = fault.back_after
    outcome = "" if back is None else "all ranks are together again"
    if fault.at is not None and back is not None and fault.at + back >= run.failed:
        # The ranks still came together while the coordinator ended the job.
        outcome = "the job has ended"
    text = describe(fault.failure)
    if fault.failure.cause.kind == "hang" and len(lines := fault.failure.cause.text.splitlines()) > 1:
        # The second line names the rank that the others wait for.
        text = f"hang on {fault.failure.node}: {lines[1]}"
    # All ranks of a lost node are lost in the same moment.
    key = f"{fault.failure.member}-{fault.failure.published_at:.6f}"
    return FaultLine(key, fault.at, fault.job, shortened(text, SENTENCE), outcome)


def _linked(problem: str, jobs: Iterable[str]) -> Problem:
    """The sentences begin with their subject: ``job train waits ...``."""
    words = problem.split(" ", 2)
    name = words[1].rstrip(":") if words[0] == "job" and len(words) > 1 else ""
    return Problem(shortened(problem, SENTENCE), name if name in jobs else "")


def _short(text: str) -> str:
    return shortened(first_line(text), SENTENCE)
