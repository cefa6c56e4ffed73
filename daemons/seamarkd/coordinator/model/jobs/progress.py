"""How far a job has come, and whether it waits for an outage. This module is pure."""

from __future__ import annotations

from seamark._base.job_settings import OUTAGE_TIMEOUT
from seamarkd.coordinator.model.failures.outages import Outage, is_brief
from seamarkd.coordinator.model.jobs.job import Job


def highest_step(job: Job) -> int:
    """Returns the highest step of any rank. During a restart and after the job ends, the last report is used."""
    # Pings are counted from the start of each process, so they may be far behind the step of a resumed script.
    saved = 0 if job.script.commits_steps or job.script.tracked else job.saves.checkpoint
    return max([job.steps.last, saved, *job.steps.by_member.values()])


def has_progressed(job: Job) -> bool:
    """Whether a rank has made a step. With independent ranks, a leased shard counts as a step."""
    shard = job.spec.independent and job.shards is not None and job.shards.any_leased
    # The steps of a short run are known only from the report of its end.
    reached = job.script.tracked and not job.restart.progress.shows_nothing
    return shard or reached or job.steps.last_at > 0.0 or job.saves.checkpoint > 0


def has_trained(job: Job) -> bool:
    """Whether the job's run has completed a step, in this job or in an earlier one."""
    steps = job.steps.last, job.saves.checkpoint, *(disk.step for disk in job.saves.disks.values())
    return max(steps) > 0 or job.saves.has_checkpoint_file or bool(job.saves.earlier_state)


def outage_timeout_of(job: Job) -> float:
    """Returns the seconds for which the job waits for an outage; 0 if its failures count like any others.

    The wrapper, shards and replica groups, which commit steps without being tracked, have limits of their own.
    """
    has_own_limits = job.script.wrapped or job.script.was_wrapped or job.spec.independent or job.shards is not None
    if has_own_limits or (job.script.commits_steps and not job.script.tracked) or not job.spec.max_restarts:
        return 0.0
    return OUTAGE_TIMEOUT.read_or_default(job.spec.env)


def open_outage(job: Job, now: float) -> Outage | None:
    """The job's outage, unless the job has made progress since its latest failure."""
    outage = job.outages.latest
    if outage is None or not job.restart.progress.got_further_after(outage.generation):
        return outage
    # Without the step of a save, a new file proves little: a script may write one whenever it starts or fails.
    is_next_try = job.generation == outage.generation + 1 and not job.saves.checkpoint
    return outage if is_next_try and is_brief(outage, now - job.restart.generation_started_at) else None


def suspects_outage(job: Job) -> bool:
    """Whether a rank of this generation has reported an outage, and the job is one that waits for outages."""
    return bool(job.outages.errors) and has_trained(job) and outage_timeout_of(job) > 0
