"""The cause of a restart, as the coordinator sees it. Pure.

It becomes an incident if the lighthouse has published no failure: because nothing has failed, or the head was away.
"""

from __future__ import annotations

from collections.abc import Iterable

from msgspec.structs import replace

from seamark._protocol import cause_codes
from seamark._protocol.messages import RANKS, Cause, Failure, FailureEvent, WorkerExited
from seamarkd.common.detectors import (
    COORDINATOR,
    MISSED_HEARTBEATS,
    UNKNOWN,
    bad_step_in,
    follows_from_peer,
    is_bad_step,
)
from seamarkd.common.jobs import first_line
from seamarkd.common.worker_exits import exit_cause
from seamarkd.coordinator.model.failures.incidents import RECENT
from seamarkd.coordinator.model.jobs.job import Job

FORGOTTEN = "all workers are restarted; the previous coordinator did not record the cause"
UNPUBLISHED = "the ranks have restarted in process; the lighthouse exited before it reported the cause"


def cause_of_restart(now: float, job: Job, sentence: str, *, drains: bool = False) -> Failure:
    """Returns the cause of a restart of all workers, which is the failure of the first failed rank.

    If no rank has failed, the job's ``sentence`` gives the reason.
    """
    slot = next((slot for slot in job.slots if slot.member in job.ranks.failed), None)
    if slot is None:
        return of_whole_job(now, job, sentence)
    # A coordinator that has started after the end of a process knows only the report of that end.
    exits = (one for one in job.incidents.exits(job.generation) if one.member == slot.member and not one.replacement)
    exited = next(exits, None)
    if exited is not None and not exited.drains:
        return replace(_of_exit(now, job, exited), node=slot.node)
    process = exited or job.processes.get(slot.member)
    who = slot.member, process.incarnation if process is not None else UNKNOWN, slot.rank, slot.node
    cause = Cause(kind="node", text=sentence.partition(";")[0], code=cause_codes.OTHER)
    detector = COORDINATOR if drains else MISSED_HEARTBEATS
    return Failure("lost", *who, job.iteration, cause, -1.0, now, now, detector)


def root_cause(now: float, job: Job, first: Failure) -> Failure:
    """Returns ``first``, the first reported failure, or the peer's exit if ``first`` only reports a lost peer."""
    if not follows_from_peer(first.cause):
        return first
    nodes = {slot.member: slot.node for slot in job.slots}
    failures = (
        replace(_of_exit(now, job, one), node=nodes[one.member])
        for one in job.incidents.exits(job.generation)
        if one.status and one.member in nodes and not (one.ordered or one.replacement or one.drains or one.discarded)
    )
    return next((failure for failure in failures if not follows_from_peer(failure.cause)), first)


def lacks_reason(job: Job) -> bool:
    """Whether the job restarts after an error that only reports a lost peer. The stop will show the real cause."""
    first = job.restart.interruption
    return first is not None and follows_from_peer(first.cause) and job.restart.after_fault and not is_in_drill(job)


def reason_to_restart(failures: Iterable[Failure]) -> str:
    """Words a restart after the first failure that is more than the report of a lost peer; empty if there is none."""
    first = next((failure for failure in failures if not follows_from_peer(failure.cause)), None)
    if first is None:
        return ""
    why = first_line(first.cause.text)
    if is_bad_step(first.cause):
        why = f"a bad step: {bad_step_in(why)}"
    elif first.rank >= 0 and first.cause.kind != "node":
        why = f"rank {first.rank} {why}"
    return f"{why}; all workers are restarted"


def causes_in_process(now: float, job: Job) -> list[Failure]:
    """Returns candidate causes of an in-process restart whose events were lost.

    Replaced processes come first, followed by a generic cause.
    """
    # Only the recent incidents are searched for a failure, so an older exit would seem new.
    latest = job.incidents.exits(job.generation)[-RECENT // 2 :]
    replaced = [_of_exit(now, job, one) for one in latest if one.replacement]
    return [*replaced, of_whole_job(now, job, UNPUBLISHED)]


def of_whole_job(now: float, job: Job, sentence: str, code: str = "") -> Failure:
    """Builds the ``Failure`` for a restart that no rank caused."""
    cause = Cause(kind="restart", text=sentence, code=code)
    incarnation = f"restart {job.incidents.count + 1}"
    return Failure("faulted", job.spec.name, incarnation, -1, "", job.iteration, cause, -1.0, now, now, COORDINATOR)


def as_event(job: Job, failure: Failure) -> FailureEvent:
    """Wraps a failure that no lighthouse has published in a ``FailureEvent``, for the incident log."""
    return FailureEvent(job.spec.name, RANKS, 0, 0, failure)


def _of_exit(now: float, job: Job, exited: WorkerExited) -> Failure:
    cause = exit_cause(exited.status, exited.log_tail, oom_kill=exited.oom_kill)
    cause = Cause(kind="hang", text=exited.hang, code=cause_codes.OTHER) if exited.hang else cause
    who = exited.member, exited.incarnation, int(exited.member.rpartition("/")[2]), exited.node
    return Failure("lost", *who, job.iteration, cause, -1.0, now, now, COORDINATOR)


def is_in_drill(job: Job) -> bool:
    """Whether the drill ends the job's current workers."""
    return job.restart.drill is not None and job.restart.drill.generation == job.generation


def as_drill(job: Job, failure: Failure) -> Failure:
    """Returns the drill in place of the exit of a worker that it has ended, and any other failure unchanged.

    The peers of the killed rank may exit with any error, or crash.
    """
    drill = job.restart.drill
    if drill is None or drill.generation is None or failure.cause.kind not in ("exit", "signal"):
        return failure
    # The lighthouse's event may be slower than the restart.
    if failure.incarnation == drill.incarnation or job.incidents.has_exited(failure.incarnation, drill.generation):
        return drill.in_place_of(failure)
    process = job.processes.get(failure.member) if is_in_drill(job) else None
    return drill.in_place_of(failure) if process is not None and process.incarnation == failure.incarnation else failure
