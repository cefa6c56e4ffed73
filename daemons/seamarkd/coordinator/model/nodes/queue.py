"""Waiting jobs start by their priority, and then in the order of their submission.

A waiting job holds all nodes on which it could start once running jobs end, and later jobs get no new slots there. A
job that needs more nodes than there are holds none, so it does not stop the others.
"""

from __future__ import annotations

from seamarkd.coordinator.model.cluster import Cluster
from seamarkd.coordinator.model.jobs.job import Job, demand
from seamarkd.coordinator.model.nodes.placement import place


def in_order(cluster: Cluster) -> list[Job]:
    """All jobs, those with the highest priority first, and among equals the oldest."""
    return sorted(cluster.jobs.values(), key=lambda job: (-job.spec.priority, job.origin.submitted_at))


def free_in_turn(cluster: Cluster, now: float, job: Job, free: dict[str, int]) -> tuple[dict[str, int], list[str]]:
    """Returns the ``free`` slots that no earlier job is waiting for, and the earlier jobs waiting for the rest."""
    is_one_host = cluster.is_one_host
    earlier: list[str] = []
    for other in in_order(cluster):
        if other is job or all(count < job.spec.nproc_per_node for count in free.values()):
            break
        if other.state != "PENDING":
            continue
        if now < cluster.settles_at and (other.places.pause is not None or other.spec.priority > job.spec.priority):
            # The nodes that it needs may not have found this coordinator yet.
            return {}, [*earlier, other.spec.name]
        sizes = {name: cluster.nodes[name].slots for name in cluster.free(now, other)}
        if place(other.spec, sizes, cluster.links) is None:
            continue
        held = {name for name in free if is_one_host or sizes.get(name, 0) >= other.spec.nproc_per_node}
        if held:
            free = {name: count for name, count in free.items() if name not in held}
            earlier.append(other.spec.name)
    return free, earlier


def waits_for_other_jobs(cluster: Cluster, job: Job, free: dict[str, int]) -> bool:
    """Whether a new or paused job could start on the nodes of ``free``, if no other job used them."""
    sizes = {name: cluster.nodes[name].slots for name in free}
    is_unharmed = job.generation < 0 or job.places.pause is not None
    return is_unharmed and place(demand(job, free), sizes, cluster.links) is not None
