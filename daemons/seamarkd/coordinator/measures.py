"""The values of the coordinator's metrics, from its state. ``seamarkd/metrics/catalogue.py`` explains them."""

from __future__ import annotations

from collections import Counter
from itertools import islice

from seamark._protocol.messages import ALL_RESTARTED
from seamarkd.common.jobs import ENDED
from seamarkd.coordinator.core import Coordinator
from seamarkd.coordinator.model.jobs.job import Job, dataset_status
from seamarkd.coordinator.model.jobs.parts import State
from seamarkd.coordinator.model.jobs.progress import highest_step
from seamarkd.coordinator.model.jobs.status import protection, still_for
from seamarkd.coordinator.model.training.saves import unsaved
from seamarkd.metrics.catalogue import JOBS_SHOWN, NODES_SHOWN
from seamarkd.metrics.reading import Reading

NODE_STATES = ("up", "draining", "drained", "unhealthy", "quarantined", "lost", "left")
PROBLEMS = ("lost", "unhealthy", "quarantined")
JOB_STATES: tuple[State, ...] = ("PENDING", "STARTING", "RUNNING", "RESTARTING", "STOPPING")
WITH_RANKS = frozenset({"STARTING", "RUNNING", "RESTARTING"})
"""States of a job whose ranks run, or soon run again."""
SHARD_STATES = ("pending", "leased", "done", "quarantined", "failed")


def measure(coordinator: Coordinator, now: float) -> Reading:
    """Returns the coordinator's metrics, except for the values that only the shell knows."""
    jobs = [job for job in coordinator.jobs.values() if job.state not in ENDED]
    return {**_nodes(coordinator), **_jobs(jobs, now), **_each_job(jobs, now), **_history(coordinator)}


def _nodes(coordinator: Coordinator) -> Reading:
    records = coordinator.history.records
    states = Counter(record.state for record in records.values())
    problems = ((name, record) for name, record in records.items() if record.state in PROBLEMS)
    quarantined = islice(coordinator.cluster.quarantined.items(), NODES_SHOWN)
    return {
        "seamark_nodes": {state: states[state] for state in NODE_STATES},
        "seamark_node_problem_timestamp_seconds": {
            (name, record.state): record.since for name, record in islice(problems, NODES_SHOWN)
        },
        "seamark_node_quarantine_info": dict.fromkeys(quarantined, 1),
        "seamark_slots": sum(node.slots for node in coordinator.nodes.values()),
        "seamark_used_slots": sum(coordinator.cluster.used_slots().values()),
    }


def _jobs(jobs: list[Job], now: float) -> Reading:
    states = Counter(job.state for job in jobs)
    oldest = min(
        (max(job.origin.submitted_at, job.places.queued_since) for job in jobs if job.state == "PENDING"), default=now
    )
    running = [job for job in jobs if job.state in WITH_RANKS]
    shards = dict.fromkeys(SHARD_STATES, 0)
    for status in (status for job in jobs for status in dataset_status(job)):
        ended = {state: getattr(status, state) for state in SHARD_STATES[1:]}
        for state, count in {"pending": status.total - sum(ended.values()), **ended}.items():
            shards[state] += count
    return {
        "seamark_jobs": {state.lower(): states[state] for state in JOB_STATES},
        "seamark_oldest_pending_job_seconds": max(0.0, now - oldest),
        "seamark_wanted_ranks": sum(map(_wanted, running)),
        "seamark_running_ranks": sum(map(_alive, running)),
        "seamark_shards": shards,
    }


def _each_job(jobs: list[Job], now: float) -> Reading:
    shown = {job.spec.name: job for job in islice((job for job in jobs if job.state in WITH_RANKS), JOBS_SHOWN)}
    safe = {name: found for name, job in shown.items() if (found := protection(job, now))}
    kept = {(name, place): step for name, one in safe.items() for place, step in one.kept.items()}
    return {
        "seamark_job_wanted_ranks": {name: _wanted(job) for name, job in shown.items()},
        "seamark_job_running_ranks": {name: _alive(job) for name, job in shown.items()},
        "seamark_job_step": {name: highest_step(job) for name, job in shown.items()},
        "seamark_job_still_seconds": {name: still_for(job, now) for name, job in shown.items()},
        "seamark_job_kept_step": {labels: one.step for labels, one in kept.items()},
        "seamark_job_kept_step_age_seconds": {labels: one.age for labels, one in kept.items() if one.age >= 0},
        "seamark_job_snapshot_seconds": {name: one.seconds for name, one in safe.items() if one.seconds},
        "seamark_job_snapshot_ratio": {name: one.share for name, one in safe.items() if one.seconds},
        "seamark_job_spare_warm": {name: float(one.is_spare_warm) for name, one in safe.items()},
        "seamark_job_protection_dropped": {
            name: float(bool(one.dropped or unsaved(shown[name].saves.disks))) for name, one in safe.items()
        },
        "seamark_job_resume_differs": {name: float(job.checks.difference is not None) for name, job in shown.items()},
        "seamark_job_waiting_seconds": {
            name: max(0.0, now - job.quorum.waiting_since) if job.quorum.waiting_since >= 0 else 0.0
            for name, job in shown.items()
        },
    }


def _wanted(job: Job) -> int:
    """Returns how many ranks the job should have running, not counting finished or discarded ranks."""
    return max(0, max(job.spec.min_ranks, len(job.slots)) - len(job.ranks.finished | job.ranks.discarded))


def _alive(job: Job) -> int:
    return sum(process.alive for process in job.processes.values())


def _history(coordinator: Coordinator) -> Reading:
    counts = coordinator.cluster.counts
    return {
        "seamark_ended_jobs_total": {outcome.lower(): count for outcome, count in counts.endings.items()},
        "seamark_restarts_total": {"function": counts.function_restarts, "processes": counts.outcomes[ALL_RESTARTED]},
        "seamark_incidents_total": {outcome.replace(" ", "_"): count for outcome, count in counts.outcomes.items()},
        "seamark_faults_total": dict(counts.faults),
        "seamark_repeated_steps_total": counts.repeated_steps,
        "seamark_resume_checks_total": {outcome.replace(" ", "_"): count for outcome, count in counts.verdicts.items()},
        "seamark_recovery_seconds": counts.recoveries.read(),
        "seamark_database_writable": float(not coordinator.cluster.trouble),
        "seamark_database_errors_total": counts.failed_commits,
        "seamark_database_commit_seconds": counts.commits.read(),
    }
