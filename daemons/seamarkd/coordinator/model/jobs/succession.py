"""What the job of a new master takes over from a command that has outlived the last one. Pure.

The run's history serves the counts and ``seamark why``. The last job's identity lets the ranks go on from the memory of
the surviving hosts. Neither changes the job's generation or its restart budget.
"""

from __future__ import annotations

from collections import Counter

from msgspec.structs import replace

from seamark._base.environment import FIRST_JOB
from seamark._protocol.messages import (
    ALL_RESTARTED,
    OVERTAKEN,
    RANKS,
    UNDECIDED,
    Cause,
    EarlierJob,
    Failure,
    Incident,
    RunHistory,
)
from seamarkd.common.detectors import COORDINATOR, MISSED_HEARTBEATS, UNKNOWN
from seamarkd.common.job_identity import digest_of_settings, variables_to_continue
from seamarkd.coordinator.model.failures.incidents import KEPT, IncidentLog
from seamarkd.coordinator.model.jobs.job import Job
from seamarkd.coordinator.model.training.checks import JobChecks


def continue_job(job: Job, earlier: EarlierJob) -> str:
    """Gives a job the identity of ``earlier``. Returns why that is not possible, or an empty text."""
    env = job.spec.env | variables_to_continue(earlier)
    if job.state != "PENDING" or job.generation >= 0:
        return "it has started without this host"
    if digest_of_settings(job.spec) != earlier.settings:
        return "it has other settings than the last one"
    if FIRST_JOB in job.spec.env and env != job.spec.env:
        return "it continues the job of another host"
    job.spec = replace(job.spec, env=env)
    return ""


def inherit(job: Job, history: RunHistory, master: str, unix_offset: float) -> bool:
    """Gives a job the incidents and verdicts of ``history``, and an incident for the loss of the node ``master``.

    Each surviving host offers its history, and the longest one wins. Once the job has workers or incidents of its own,
    it takes none, because the numbers of its incidents and verdicts must not change.

    Returns:
        Whether the job has changed.
    """
    incidents = [_closed(incident) for incident in history.incidents]
    dates = dict(history.dates)
    outcomes = Counter(history.outcomes)
    outcomes[OVERTAKEN] += max(0, history.count - outcomes.total())
    # If the last master has started no workers, its loss has restarted none.
    if history.generation >= 0:
        incidents.append(_loss(history, master, unix_offset))
        dates[history.count + 1] = history.end_date
        outcomes[ALL_RESTARTED] += 1
    is_new = job.generation < 0 and job.incidents.count == job.incidents.inherited
    if not is_new or not incidents or incidents[-1].number <= job.incidents.count:
        return False
    job.incidents = IncidentLog(incidents[-KEPT:], +outcomes)
    job.incidents.mark_inherited()
    job.incident_dates = {one.number: dates[one.number] for one in incidents[-KEPT:] if one.number in dates}
    job.checks = JobChecks(history.checks, history.verdicts, history.continues_from)
    return True


def _closed(incident: Incident) -> Incident:
    """Returns an incident with an outcome. The loss of the master has overtaken one that had none."""
    return replace(incident, closed=True, outcome=OVERTAKEN) if incident.outcome == UNDECIDED else incident


def _loss(history: RunHistory, master: str, unix_offset: float) -> Incident:
    """Returns the incident for the loss of the last master. Its times are on this coordinator's clock."""
    at = max(0.0, history.end_date - unix_offset)
    text = f"the master was preempted: {history.preemption}" if history.preemption else "the master was lost"
    failure = Failure(
        kind="lost",
        member=f"{history.job}/0",
        incarnation=UNKNOWN,
        rank=0,
        node=master,
        iteration=-1,
        cause=Cause(kind="node", text=text),
        occurred_at=-1.0,
        detected_at=at,
        published_at=at,
        detector=COORDINATOR if history.preemption else MISSED_HEARTBEATS,
    )
    return Incident(
        number=history.count + 1,
        group=RANKS,
        iteration=-1,
        failures=[failure],
        consequences=[],
        next_iteration=-1,
        quorum_at=-1.0,
        members=[],
        stamps={},
        started={},
        log_tail=[],
        closed=True,
        ended_generation=history.generation,
        last_step=history.step,
        last_step_date=history.step_date,
        outcome=ALL_RESTARTED,
    )
