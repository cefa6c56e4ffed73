"""The rule that decides which jobs wait for a silent host, and for how long. This module does no I/O.

Silence proves nothing: the network may have failed for a second, or the host may be overloaded, and the ranks' own
connections survive both. So a job waits if the loss of the host would restart all of its processes. A job that can
replace the host's ranks, or continue without them, acts as soon as the lighthouse reports the host.
"""

from __future__ import annotations

from collections.abc import Collection

from msgspec.structs import replace

from seamarkd.common.host_timeout import timeout_in
from seamarkd.coordinator.model.failures.policy import decide
from seamarkd.coordinator.model.jobs.job import Job, job_health, slots_by_node
from seamarkd.coordinator.model.jobs.status import protection
from seamarkd.coordinator.model.training.protection import NO_ROOM


def host_timeout(now: float, job: Job) -> float:
    """Returns the seconds for which the job waits for a silent host; infinite for no limit."""
    kept = protection(job, now) if job.script.tracked else None
    has_snapshots = kept is not None and kept.dropped != NO_ROOM
    return timeout_in(job.spec.env, is_restart_cheap=has_snapshots or job.state == "STARTING")


def waits_for_hosts(job: Job) -> bool:
    """Whether the job is starting or running, and uses neither the restart wrapper nor data shards."""
    recovers_quickly = job.script.wrapped or job.spec.independent or job.shards is not None
    return job.state in ("STARTING", "RUNNING") and not recovers_quickly


def needs_restart_without(job: Job, nodes: Collection[str]) -> bool:
    """Whether the loss of these nodes would restart all workers of the job."""
    lost = {slot.member for slot in job.slots if slot.node in nodes} - job.ranks.finished
    ranks = replace(job.ranks, failed=job.ranks.failed | lost)
    return decide("node-lost", job_health(replace(job, ranks=ranks))) == "restart"


def is_awaited(now: float, job: Job, node: str, silence: float) -> bool:
    """Whether the job still waits for a node that has been silent for ``silence`` seconds."""
    if not waits_for_hosts(job) or node not in slots_by_node(job):
        return False
    return node in job.waits.silent_since or silence < host_timeout(now, job)


def nodes_that_wait(job: Job) -> set[str]:
    """Returns the nodes that may have the job's snapshots while it waits for a silent host or for a replacement."""
    if not (job.script.tracked or job.saves.trainings):
        return set()
    if job.state == "PENDING":
        return job.places.former_nodes
    return slots_by_node(job).keys() - job.waits.silent_since.keys() if job.waits.silent_since else set()
