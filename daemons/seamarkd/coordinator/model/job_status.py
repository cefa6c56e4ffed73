"""What the coordinator tells users about a job. This module is pure."""

from __future__ import annotations

from msgspec.structs import replace

from seamark._base.environment import COMMAND
from seamark.protocol.messages import (
    IS_OTHERWISE_BUSY,
    IS_QUEUED,
    IS_SAVING,
    IS_STALLED,
    JobStatus,
    Note,
    Protection,
    SavingStep,
)
from seamarkd.common.jobs import ENDED
from seamarkd.common.last_lines import NO_PROGRESS, ROUTINE, RUNS, SAVES, for_older_commands
from seamarkd.coordinator.model.job import NOT_ENDED, Job, dataset_status, highest_step
from seamarkd.coordinator.model.restore_errors import with_cures, with_smaller_batch
from seamarkd.coordinator.model.saves import GOES_ON, last_lines, present_disk, saving, unsaved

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
    ended = job.state in ENDED and job.copying_since < 0
    until = now if job.ended_at == NOT_ENDED else job.ended_at
    # The commands of earlier releases know no verdicts, and show a difference as a note.
    notes = [*job.notes, *([difference.verdict.text] if (difference := job.checks.difference) else [])]
    activity = _activity(job, now)
    closing = _last_lines(job) if ended else []
    return JobStatus(
        request=request,
        job=job.spec.name,
        state="STOPPING" if job.copying_since >= 0 else job.state,
        generation=max(job.generation, 0),
        iteration=job.iteration,
        alive=len(alive),
        world_size=len(job.slots),
        restarts=job.restarts,
        process_restarts=job.process_restarts,
        step=highest_step(job),
        pids={member: process.pid for member, process in job.processes.items() if process.alive},
        sentence=activity.text,
        # The commands of earlier releases know no notes, and get the latest one here.
        notice="; ".join(filter(None, (job.notice, job.shared_gpus))) or "".join(notes[-1:]),
        result=job.result if ended else "",
        log_tail=job.log_tail if ended else [],
        incidents=job.incidents.count,
        running_for=max(0.0, until - job.submitted_at),
        datasets=job.datasets if job.state in ENDED else dataset_status(job),
        notes=notes,
        unsaved=unsaved(job.disks),
        saved=for_older_commands(closing),
        tracked=job.tracked,
        protection=protection(job, now),
        slowness=job.pace.slowness if job.state == "RUNNING" else None,
        still_for=still_for(job, now),
        restarted_because=job.restarted_because,
        is_command=COMMAND in job.spec.env,
        wait=job.waits.shown if job.state in ("STARTING", "RUNNING") else None,
        checks=job.checks.summary() if job.tracked or job.checks.kept else None,
        recovered=job.incidents.last_recovered,
        coded_notes=job.coded_notes,
        activity=activity.code,
        saving=_emergency_checkpoint(job),
        outcomes=dict(job.incidents.outcomes),
        awaits_master=job.awaits_master,
        inherited=job.incidents.inherited,
        end_code=job.end_code if ended else "",
        end_options=job.end_options if ended else (),
        last_lines=closing,
    )


def still_for(job: Job, now: float) -> float:
    """Returns the seconds for which the job has been stalled; see ``JobStatus.still_for``.

    Returns 0 if no steps are expected: independent ranks may wait for shards, and finished ranks make no steps.
    """
    expects_steps = job.state == "RUNNING" and not (job.finished or job.completed or job.spec.independent)
    return job.protection.still_for(now) if expects_steps else 0.0


def protection(job: Job, now: float) -> Protection | None:
    """Summarizes the job's snapshots, checkpoints and warm spare; None if the job has not started or has ended."""
    if job.state in ENDED or job.generation < 0:
        return None
    spare = max(job.warm, key=lambda node: job.warm[node] == "ready", default="")
    found = job.protection.summary(now, present_disk(job.disks, job.trainings))
    # Ranks that restart in process may keep a newer state than any snapshot.
    repeats = -1 if job.wrapped else found.repeats
    found = replace(found, directory=next(reversed(job.trainings), ""))
    return replace(found, repeats=repeats, spare=spare, is_spare_warm=job.warm.get(spare) == "ready")


def _last_lines(job: Job) -> list[Note]:
    if job.earlier_state and not job.disks and job.state != "SUCCEEDED":
        return [Note(f"the state of an earlier job stays in {job.earlier_state}"), GOES_ON]
    # The checkpoint of a tracked job is a snapshot in memory.
    checkpoint = 0 if job.tracked else job.checkpoint
    if job.unread and not (job.disks or job.trainings or checkpoint) and job.state != "SUCCEEDED":
        return [Note(f"it is not known whether {job.unread} has a checkpoint")]
    lines = last_lines(job.disks, job.trainings, checkpoint, has_succeeded=job.state == "SUCCEEDED")
    if job.state != "FAILED":
        return lines
    if suspicion := job.restore_errors.repeated_in(job.generation):
        return with_cures(lines, suspicion)
    return with_smaller_batch(lines, job.restore_errors, job.generation)


def _emergency_checkpoint(job: Job) -> SavingStep | None:
    if job.state not in ("RUNNING", "STOPPING"):
        return None
    # A host that was cut off saves an old step, which says nothing about a job that has gone on without it.
    return saving(job.disks, job.trainings, job.last_step if job.state == "RUNNING" else 0)


def _activity(job: Job, now: float) -> Note:
    """Returns what the job does, as the sentence and the code of its status."""
    if job.copying_since >= 0:
        return Note(f"copies its records to {job.books}", IS_OTHERWISE_BUSY)
    if checkpoint := _emergency_checkpoint(job):
        return Note(f"{SAVES} {checkpoint.step} to {checkpoint.directory}", IS_SAVING)
    if job.state == "PENDING" and job.is_queued:
        return Note(job.sentence, IS_QUEUED)
    if job.state == "RUNNING" and (trouble := _lack_of_progress(job, now)):
        return trouble
    return Note(job.sentence, ROUTINE.get(job.sentence, IS_OTHERWISE_BUSY))


def _lack_of_progress(job: Job, now: float) -> Note | None:
    detail = "" if job.sentence == RUNS else f": {job.sentence}"
    # Some ranks may wait while others still work.
    waits = now - max(job.waiting_since, job.last_step_at) if job.waiting_since >= 0 else 0.0
    if waits >= WAITING_LONG:
        return Note(f"{NO_PROGRESS}: its ranks have waited for {waits:.0f} s{detail}", IS_STALLED)
    since = max(job.last_step_at, now - FRUITLESS_WINDOW)
    restarts = [fault.at for fault in job.progress.faults if fault.at >= since]
    if sum(now - at >= STEP_REPORTED for at in restarts) < FRUITLESS_SHOWN:
        return None
    if job.last_step_at > 0.0:
        return Note(f"{NO_PROGRESS}: {len(restarts)} restarts without a step{detail}", IS_STALLED)
    unknown = "its steps are not known, because it has not called ping()"
    return Note(f"{len(restarts)} restarts; {unknown}{detail}", IS_OTHERWISE_BUSY)
