"""What incidents say about their job: whether a fault is its own, and which rank and line have caused it."""

from __future__ import annotations

import re

from seamark._base.shortening import without_full_stop
from seamark._protocol.messages import NOT_THE_HOST, Failure, Incident
from seamark._worker.hangs.callstack import StackFrame, in_users_code
from seamark._worker.hangs.timeouts import MORE_TIME
from seamarkd.common.detectors import hangs_with_its_job
from seamarkd.common.jobs import first_line
from seamarkd.common.worker_exits import CRASHES
from seamarkd.coordinator.model.failures.restart_limits import Fault, Kind
from seamarkd.coordinator.model.failures.script_errors import comes_again
from seamarkd.coordinator.model.jobs.job import Job, run_of, slots_by_node
from seamarkd.coordinator.model.jobs.progress import has_progressed

PLACES_NAMED = 3
LINES_SHOWN = 20
JOB_HANGS = "it hangs"
_FRAME = re.compile(r'File "(.*)", line (\d+), in (.*)')
_DUMPED = re.compile(r'File "(.*)", line (\d+) in (.*)')
"""Matches a stack frame in a ``faulthandler`` dump, which has no comma before ``in`` and lists the innermost first."""


def count_fault(now: float, job: Job) -> None:
    """Counts the latest incident, which is complete, if the job is to blame for it."""
    incident = job.incidents.incidents[-1]
    kind = kind_of(incident, shows_progress=job.script.tracked or not job.restart.progress.shows_nothing)
    if kind is None or job.spec.independent or job.script.limits_itself:
        return
    if job.state != "RUNNING" and job.restart.progress.verdict(now, job.generation) != "go-on":
        return  # the processes go on failing until they are stopped
    run = run_of(job, incident.iteration)
    if job.shards is not None and job.restart.progress.is_higher("shards", job.shards.progress_count):
        job.restart.progress.saved(run)
    is_bad_batch = kind == "own" and incident.iteration == job.restart.bad_batch_in >= 0
    job.restart.progress.failed(Fault(run, now, "outage" if is_bad_batch else kind, incident.number))


def first_cause(job: Job) -> tuple[str, list[str]]:
    """Returns a description and the log lines of the first fault since the job last made progress; empty if none."""
    if not job.restart.progress.faults:
        return "", []
    incident = _first_incident(job)
    host = host_at_start(job, _raised_on(incident)) if len(slots_by_node(job)) > 1 else ""
    return cause_of(incident, job.spec.cwd) + host, _lines_of(incident)


def _first_incident(job: Job) -> Incident:
    faults = job.restart.progress.faults
    # A fault that comes again says more than a kill that came before it.
    return job.incidents.numbered(next((fault for fault in faults if fault.kind == "own"), faults[0]).incident)


def host_at_start(job: Job, node: str) -> str:
    """Names the node of an error before the first step, which often comes from what is installed there."""
    return f" (on node {node})" if node and not has_progressed(job) else ""


def no_further(job: Job) -> str:
    """Returns the result of a job that fails for lack of progress, and sets its log tail to that of the first cause."""
    cause, job.ending.log_tail = first_cause(job)
    faults = job.restart.progress.faults
    also = ", also in new processes" if faults[0].run.generation < job.generation else ""
    hangs = hangs_with_its_job(_root(_first_incident(job)))
    cure = f"; if a line is only slow, {MORE_TIME}" if hangs else ""
    return f"{len(faults)} failures without progress{also}; first cause: {cause}{cure}"


def with_findings(job: Job, result: str) -> str:
    """Returns ``result``, extended by the note that a fault followed its rank to another host, if there is one."""
    return "; ".join([result, *[note.text for note in job.texts.coded_notes if note.code == NOT_THE_HOST][:1]])


def kind_of(incident: Incident, *, shows_progress: bool) -> Kind | None:
    """Classifies an incident for the restart limits. Returns None if the job is not to blame, as for a lost host.

    A job that never reports progress may still advance between two crashes, so it gets all of ``--max-restarts``.
    """
    cause = _root(incident).cause
    match cause.kind:
        case "hang":
            return "own"
        case "exception":
            return "own" if cause.is_own and not cause.communication else "outage"
        case "signal" if cause.status in CRASHES and shows_progress:
            return "own"
        case "exit" if shows_progress and comes_again(cause, incident.log_tail):
            return "own"
        case "exit" | "signal":
            return "death"
    return None


def cause_of(incident: Incident, directory: str) -> str:
    """The rank, the fault and its line, as a part of a sentence. Files are named relative to this directory."""
    root = _root(incident)
    what = without_full_stop(first_line(root.cause.text))
    match root.cause.kind:
        case "store":
            return "its TCPStore ended; store.log, beside the logs of the ranks, says why"
        case "hang":
            places = [place.text for failure in incident.failures for place in failure.places]
            who = JOB_HANGS if hangs_with_its_job(root) else f"rank {root.rank} hangs"
            return f"{who}: {'; '.join(places[:PLACES_NAMED]) or what}"
        case "exception":
            return f"rank {root.rank} raised {what}{_place(root.cause.text, directory)}"
    place = _place("\n".join(incident.log_tail), directory)
    return f"rank {root.rank} {what}{place}"


def _raised_on(incident: Incident) -> str:
    """The node of the rank that raised an exception or exited with an error; empty for other faults."""
    root = _root(incident)
    return root.node if root.cause.kind in ("exception", "exit") else ""


def _lines_of(incident: Incident) -> list[str]:
    """Returns the incident's traceback or log tail. Empty for a hang, whose log ends with only thread stacks."""
    cause = _root(incident).cause
    if cause.kind == "hang":
        return []
    if cause.kind != "exception":
        return incident.log_tail
    return cause.text.splitlines()[-LINES_SHOWN:]


def _root(incident: Incident) -> Failure:
    """Returns the incident's root failure, skipping ranks that were only replaced for being uninterruptible."""
    return next((failure for failure in incident.failures if failure.cause.kind != "stuck"), incident.failures[0])


def _place(traceback: str, directory: str) -> str:
    calls = [StackFrame(file, int(line), function) for file, line, function in reversed(_FRAME.findall(traceback))]
    calls = calls or [StackFrame(file, int(line), function) for file, line, function in _DUMPED.findall(traceback)]
    return "".join(f", at {call.told(directory)}" for call in in_users_code(calls)[:1])
