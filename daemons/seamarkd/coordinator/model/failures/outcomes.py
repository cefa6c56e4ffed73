"""Decides the outcome of each incident of a job, once. This module is pure.

=================================  ==========================================================================
when                               outcome
=================================  ==========================================================================
a quorum follows the incident      repaired in process, replaced or continued without, by the quorum's members
no quorum is expected              replaced once each lost rank has a new process, or else continued without
new processes of all ranks start   all restarted
the job ends                       ended the job, or continued without if it has succeeded
=================================  ==========================================================================

The last two also decide about every other incident that is undecided by then: they have overtaken it.
"""

from __future__ import annotations

from collections.abc import Iterator

from seamark._protocol.messages import (
    ALL_RESTARTED,
    CONTINUED_WITHOUT,
    ENDED_THE_JOB,
    OVERTAKEN,
    RANKS_FINISHED,
    REPAIRED,
    REPLACED,
    UNDECIDED,
    Incident,
)
from seamarkd.common.jobs import ENDED, FAILED_STATES
from seamarkd.coordinator.model.jobs.job import Job, slot_of

CONSEQUENCES_WITHIN = 5.0
"""Seconds within which further failures belong to an incident, if the job goes on without a quorum or a restart."""


def decisions(job: Job, date: float) -> Iterator[tuple[Incident, str]]:
    """Yields each undecided incident whose outcome follows from the job's state at the Unix time ``date``."""
    undecided = job.incidents.undecided
    culprit = _culprit(job, undecided)
    for incident in undecided:
        outcome = ENDED_THE_JOB if incident is culprit else _outcome(job, incident, date)
        if outcome != UNDECIDED:
            yield incident, outcome


def at_restart(job: Job) -> Iterator[tuple[Incident, str]]:
    """Yields each undecided incident with its outcome, when new processes follow those of the job's generation."""
    for incident in job.incidents.undecided:
        yield incident, ALL_RESTARTED if incident.ended_generation == job.generation else OVERTAKEN


def _culprit(job: Job, undecided: list[Incident]) -> Incident | None:
    """Returns the incident that has ended a failed job, unless the job has one already."""
    if job.state not in FAILED_STATES or job.ending.code == RANKS_FINISHED or job.incidents.outcomes[ENDED_THE_JOB]:
        return None
    return next(iter(undecided), None)


def _outcome(job: Job, incident: Incident, date: float) -> str:
    has_finished = job.ending.code == RANKS_FINISHED
    is_recent = date - job.incident_dates.get(incident.number, 0.0) < CONSEQUENCES_WITHIN
    if job.state in ("STARTING", "RUNNING") or has_finished:
        if incident.next_iteration >= 0:
            outcome = after_quorum(incident)
            # The survivors may form a quorum before the exit is reported, which may still end or restart the job.
            is_final = outcome != CONTINUED_WITHOUT or has_finished or _has_judged(job, incident, is_recent=is_recent)
            return outcome if is_final else UNDECIDED
        if job.spec.independent and incident.closed and _is_replaced(job, incident):
            return REPLACED
    if job.state in ENDED:
        return CONTINUED_WITHOUT if has_finished and lost_members(incident) else OVERTAKEN
    awaits_quorum = not incident.closed and (job.script.wrapped or job.script.was_wrapped)
    if job.state != "RUNNING" or awaits_quorum or is_recent:
        return UNDECIDED
    if _is_left_behind(job, incident):
        return CONTINUED_WITHOUT
    # The report of a process from before the latest restart has come late.
    return OVERTAKEN if _is_replaced(job, incident) and not incident.started else UNDECIDED


def _has_judged(job: Job, incident: Incident, *, is_recent: bool) -> bool:
    """Whether the policy was asked about each loss of an incident, or no report of an exit is to be expected."""
    for failure in incident.failures:
        if failure.kind != "lost" or failure.cause.kind == "node" or failure.incarnation in job.ranks.exited:
            continue
        process = job.processes.get(failure.member)
        if is_recent or (process is not None and process.alive and process.incarnation == failure.incarnation):
            return False
    return True


def _is_replaced(job: Job, incident: Incident) -> bool:
    """Whether each lost rank of an incident has had another process since."""
    lost = [failure for failure in incident.failures if failure.kind == "lost"]
    return bool(lost) and all(
        failure.member in incident.started
        or (failure.member in job.processes and job.processes[failure.member].incarnation != failure.incarnation)
        for failure in lost
    )


def _is_left_behind(job: Job, incident: Incident) -> bool:
    """Whether the coordinator has given up one of the lost ranks of an incident."""
    return any(
        member in job.ranks.failed
        or member in job.ranks.discarded
        or member in job.ranks.finished
        or slot_of(job, member) is None
        for member in lost_members(incident)
    )


def lost_members(incident: Incident) -> set[str]:
    """Returns the ranks whose processes the incident has taken from the job."""
    return {failure.member for failure in incident.failures if failure.kind == "lost" and failure.rank >= 0}


def after_quorum(incident: Incident) -> str:
    """Returns the outcome of an incident from the members of the quorum that has followed it."""
    lost = lost_members(incident)
    if not lost:
        return REPAIRED
    return REPLACED if lost <= {member.member for member in incident.members} else CONTINUED_WITHOUT
