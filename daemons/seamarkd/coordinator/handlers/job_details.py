"""Who submitted each job and when, which jobs hold the slots that it waits for, and which nodes are out of use."""

from __future__ import annotations

from collections.abc import Collection, Mapping

from msgspec.structs import replace

from seamark._base.shortening import listed
from seamark._protocol.messages import JobDetails, JobSpec, SlotHolder
from seamarkd.common.counts import counted
from seamarkd.common.jobs import ENDED
from seamarkd.coordinator.model.cluster import Cluster
from seamarkd.coordinator.model.jobs.job import Job, slots_by_node
from seamarkd.coordinator.model.nodes.queue import in_order

HOLDERS = 8
"""Maximum number of slot-holding jobs listed for a queued job. Jobs with the most slots come first."""


EXPLAINED = 50
"""Maximum number of queued jobs whose slot holders are looked up, in the order of the queue."""


def details_of_all(cluster: Cluster, now: float) -> dict[str, JobDetails]:
    """The details of all jobs for ``seamark status``."""
    waiting = [job for job in in_order(cluster) if job.state == "PENDING"]
    found = {name: _details(job) for name, job in cluster.jobs.items()}
    return found | {job.spec.name: _with_holders(cluster, now, job) for job in waiting[:EXPLAINED]}


def _details(job: Job) -> JobDetails:
    return JobDetails(job.origin.submitter, job.origin.began_at, finished=_finished(job), command=job.origin.command)


def _finished(job: Job) -> list[str]:
    """Returns the finished or discarded members that still hold a slot."""
    done = job.ranks.finished | job.ranks.discarded if job.state not in ENDED else set()
    return [slot.member for slot in job.slots if slot.member in done] if done else []


def _with_holders(cluster: Cluster, now: float, job: Job) -> JobDetails:
    lacks = lacking(job.spec, cluster.free(now, job), _sizes(cluster, job))
    return replace(_details(job), lacks=sum(lacks.values()), holders=_holders(cluster, job, lacks)[:HOLDERS])


def _sizes(cluster: Cluster, job: Job) -> dict[str, int]:
    """All slots of each node that may run the job."""
    return {name: node.slots for name, node in cluster.nodes.items() if node.user == job.origin.user}


def _holders(cluster: Cluster, job: Job, lacks: Collection[str]) -> list[SlotHolder]:
    """The jobs that use slots of these nodes, those with the most slots first."""
    is_shared = cluster.is_one_host
    holders = [
        SlotHolder(other.spec.name, count, other.places.placed_at)
        for other in cluster.jobs.values()
        if other is not job and other.state not in ENDED
        if (count := sum(count for node, count in slots_by_node(other).items() if is_shared or node in lacks))
    ]
    return sorted(holders, key=lambda holder: (-holder.slots, holder.job))


def in_use(cluster: Cluster, job: Job, free: Mapping[str, int]) -> str:
    """How many slots the job lacks on the nodes that are nearest to having enough, and which jobs use them."""
    lacks = {node: count for node, count in _nearest(job.spec, free, _sizes(cluster, job)) if count}
    if not lacks:
        return ""
    users = listed(f"{holder.job} ({holder.slots})" for holder in _holders(cluster, job, lacks))
    count = sum(lacks.values())
    sentence = f"lacks {counted(count, 'slot')} on {listed(lacks)}" + (f", used by {users}" if users else "")
    held = [f"GPU {gpu} of {node}" for node in cluster.nodes for gpu in cluster.held_gpus(job, node)]
    return f"{sentence}; other programs hold {listed(held)}" if held else sentence


def out_of_use(cluster: Cluster, job: Job, lost: Mapping[str, int]) -> dict[str, str]:
    """The nodes that have enough slots for the job, but take no workers, and why.

    Args:
        cluster: the nodes that are there.
        job: the job, which waits for slots.
        lost: the slots of each lost node.
    """
    found = {name: ("lost", slots) for name, slots in lost.items() if not job.origin.user}
    for name, node in cluster.nodes.items():
        why = f"drains: {node.draining}" if node.draining else node.unhealthy and f"unhealthy: {node.unhealthy}"
        why = f"in quarantine: {cluster.quarantined[name]}" if name in cluster.quarantined else why
        if why and node.user == job.origin.user and name not in found:
            found[name] = (why, node.slots)
    return {
        name: why
        for name, (why, slots) in sorted(found.items())
        if slots >= job.spec.nproc_per_node and (not job.places.only_on or name in job.places.only_on)
    }


def lacking(spec: JobSpec, free: Mapping[str, int], sizes: Mapping[str, int]) -> dict[str, int]:
    """How many slots have to become free so that the job can start, by node; the nodes that need the fewest.

    Args:
        spec: the job.
        free: number of free slots by node.
        sizes: all slots of each node. A node that is missing in ``free`` takes no workers.
    """
    nearest = _nearest(spec, free, sizes)
    return {node: count for node, count in nearest if count} if len(nearest) == spec.min_nodes else {}


def _nearest(spec: JobSpec, free: Mapping[str, int], sizes: Mapping[str, int]) -> list[tuple[str, int]]:
    """The nodes that lack the fewest slots, as many as the job needs, with the number that each lacks."""
    fitting = {node: max(0, spec.nproc_per_node - free[node]) for node in free if sizes[node] >= spec.nproc_per_node}
    return sorted(fitting.items(), key=lambda item: item[1])[: spec.min_nodes]
