"""What the coordinator tells users about a job. This module is pure."""

from __future__ import annotations

from msgspec.structs import replace

from seamark._base.environment import COMMAND
from seamark._protocol.messages import (
    IS_OTHERWISE_BUSY,
    IS_RUNNING,
    IS_SAVING,
    IS_STALLED,
    OTHER_EXPERIMENT,
    STOPPED_AS_DIFFERENT,
    JobStatus,
    Note,
    Protection,
    SavingStep,
)
from seamarkd.common.jobs import ENDED
from seamarkd.coordinator.model.failures.restore_errors import with_cures, with_smaller_batch
from seamarkd.coordinator.model.jobs.job import Job, dataset_status
from seamarkd.coordinator.model.jobs.parts import NOT_ENDED
from seamarkd.coordinator.model.jobs.progress import highest_step
from seamarkd.coordinator.model.training.saves import GOES_ON, last_lines, present_disk, saving, unsaved

FRUITLESS_SHOWN = 3
"""Number of restarts without a step in between after which the status line reports them."""
FRUITLESS_WINDOW = 300.0
"""The window, in seconds, within which restarts count towards ``FRUITLESS_SHOWN``."""
STEP_REPORTED = 2.0
"""Seconds within which the agents report a step. A restart that is more recent may have followed one."""
WAITING_LONG = 10.0
"""Seconds of waiting for a quorum after which the status line reports a lack of progress."""


def status(job: Job, now: float, request: int = 0) -> JobStatus:
    """The job's status for users."""
    alive = [process for process in job.processes.values() if process.alive]
    ended = job.state in ENDED and job.data.copying_since < 0
    until = now if job.ending.at == NOT_ENDED else job.ending.at
    activity = _activity(job, now)
    return JobStatus(
        request=request,
        job=job.spec.name,
        state="STOPPING" if job.data.copying_since >= 0 else job.state,
        generation=max(job.generation, 0),
        iteration=job.iteration,
        alive=len(alive),
        world_size=len(job.slots),
        restarts=job.restarts,
        process_restarts=job.process_restarts,
        step=highest_step(job),
        pids={member: process.pid for member, process in job.processes.items() if process.alive},
        sentence=activity.text,
        notice="; ".join(filter(None, (job.texts.notice, job.texts.shared_gpus))),
        result=job.ending.result if ended else "",
        log_tail=job.ending.log_tail if ended else [],
        incidents=job.incidents.count,
        running_for=max(0.0, until - job.origin.submitted_at),
        datasets=job.data.datasets if job.state in ENDED else dataset_status(job),
        notes=job.texts.notes.copy(),
        unsaved=unsaved(job.saves.disks),
        tracked=job.script.tracked,
        protection=protection(job, now),
        slowness=job.pace.slowness if job.state == "RUNNING" else None,
        still_for=still_for(job, now),
        restarted_because=job.restart.reason,
        is_command=COMMAND in job.spec.env,
        wait=(job.waits.shown or job.waits.in_wrapper) if job.state in ("STARTING", "RUNNING") else None,
        checks=job.checks.summary() if job.script.tracked or job.checks.kept else None,
        recovered=job.incidents.last_recovered,
        coded_notes=job.texts.coded_notes,
        activity=activity.code,
        saving=_emergency_checkpoint(job),
        outcomes=dict(job.incidents.outcomes),
        awaits_master=job.ending.awaits_master,
        inherited=job.incidents.inherited,
        priority=job.spec.priority,
        is_paused=job.places.pause is not None and "PENDING" in (job.state, job.ending.outcome),
        end_code=job.ending.code if ended else "",
        end_options=job.ending.options if ended else (),
        last_lines=_last_lines(job) if ended else [],
    )


def still_for(job: Job, now: float) -> float:
    """Returns the seconds for which the job has been stalled; see ``JobStatus.still_for``.

    Returns 0 if no steps are expected: independent ranks may wait for shards, and finished ranks make no steps.
    """
    expects_steps = job.state == "RUNNING" and not (job.ranks.finished or job.ranks.completed or job.spec.independent)
    return job.protection.still_for(now) if expects_steps else 0.0


def protection(job: Job, now: float) -> Protection | None:
    """Summarizes the job's snapshots, checkpoints and warm spare; None if the job has not started or has ended."""
    if job.state in ENDED or job.generation < 0:
        return None
    spare = max(job.spares.warm, key=lambda node: job.spares.warm[node] == "ready", default="")
    found = job.protection.summary(now, present_disk(job.saves.disks, job.saves.trainings))
    # Ranks that restart in process may keep a newer state than any snapshot.
    repeats = -1 if job.script.wrapped else found.repeats
    found = replace(found, directory=next(reversed(job.saves.trainings), ""))
    return replace(found, repeats=repeats, spare=spare, is_spare_warm=job.spares.warm.get(spare) == "ready")


def _last_lines(job: Job) -> list[Note]:
    if job.saves.earlier_state and not job.saves.disks and job.state != "SUCCEEDED":
        return [Note(f"the state of an earlier job stays in {job.saves.earlier_state}"), GOES_ON]
    # The checkpoint of a tracked job is a snapshot in memory.
    checkpoint = 0 if job.script.tracked else job.saves.checkpoint
    if job.saves.unread and not (job.saves.disks or job.saves.trainings or checkpoint) and job.state != "SUCCEEDED":
        return [Note(f"it is not known whether {job.saves.unread} has a checkpoint")]
    lines = last_lines(
        job.saves.disks,
        job.saves.trainings,
        checkpoint,
        has_succeeded=job.state == "SUCCEEDED",
        is_refused=job.ending.code in (OTHER_EXPERIMENT, STOPPED_AS_DIFFERENT),
    )
    if job.state != "FAILED":
        return lines
    if suspicion := job.restart.restore_errors.repeated_in(job.generation):
        return with_cures(lines, suspicion)
    return with_smaller_batch(lines, job.restart.restore_errors, job.generation)


def _emergency_checkpoint(job: Job) -> SavingStep | None:
    if job.state not in ("RUNNING", "STOPPING"):
        return None
    # A host that was cut off saves an old step, which says nothing about a job that has gone on without it.
    return saving(job.saves.disks, job.saves.trainings, job.steps.last if job.state == "RUNNING" else 0)


def _activity(job: Job, now: float) -> Note:
    """Returns what the job does, as the sentence and the code of its status."""
    if job.data.copying_since >= 0:
        return Note(f"copies its records to {job.data.books}", IS_OTHERWISE_BUSY)
    if checkpoint := _emergency_checkpoint(job):
        return Note(f"saves step {checkpoint.step} to {checkpoint.directory}", IS_SAVING)
    if job.state == "RUNNING" and (trouble := _lack_of_progress(job, now)):
        return trouble
    return Note(job.texts.sentence, job.texts.activity)


def _lack_of_progress(job: Job, now: float) -> Note | None:
    detail = "" if job.texts.activity == IS_RUNNING else f": {job.texts.sentence}"
    # Some ranks may wait while others still work.
    waits = now - max(job.quorum.waiting_since, job.steps.last_at) if job.quorum.waiting_since >= 0 else 0.0
    if waits >= WAITING_LONG:
        return Note(f"makes no progress: its ranks have waited for {waits:.0f} s{detail}", IS_STALLED)
    since = max(job.steps.last_at, now - FRUITLESS_WINDOW)
    restarts = [fault.at for fault in job.restart.progress.faults if fault.at >= since]
    if sum(now - at >= STEP_REPORTED for at in restarts) < FRUITLESS_SHOWN:
        return None
    if job.steps.last_at > 0.0:
        return Note(f"makes no progress: {len(restarts)} restarts without a step{detail}", IS_STALLED)
    unknown = "its steps are not known, because it has not called ping()"
    return Note(f"{len(restarts)} restarts; {unknown}{detail}", IS_OTHERWISE_BUSY)
