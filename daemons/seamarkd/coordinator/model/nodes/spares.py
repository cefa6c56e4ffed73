"""Which free nodes are kept warm for a job, and where its ranks go when a node drains. Pure rules.

A warm node has the job's fork server and standby processes, but no slot of the job. So any job may still take it.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence

from seamark._base.job_settings import WARM_NODES
from seamark._base.shell import seamark_command
from seamark._base.shortening import listed
from seamark._protocol.messages import JobSpec
from seamarkd.common.counts import counted
from seamarkd.coordinator.model.jobs.job import Job, dataset_status, slots_by_node
from seamarkd.coordinator.model.nodes.links import Link, connected

MOST_NODES = 8
"""Maximum number of warm spare nodes per job."""
MOST_JOBS = 4
"""Maximum number of jobs that one node is kept warm for. Each keeps torch loaded in memory."""


def wanted(spec: JobSpec, leaving: int = 0) -> int:
    """Returns how many warm spares a job should have when ``leaving`` of its nodes are about to leave.

    Setting the job's environment variable to 0, or to a word such as ``none``, disables warm spares.
    """
    asked = WARM_NODES.read_or_default(spec.env)
    # A fork server that imports nothing starts at once.
    return min(max(asked, leaving), MOST_NODES) if asked and spec.preload else 0


def warm_first(job: Job, free: Mapping[str, int]) -> dict[str, int]:
    """The free slots in the order in which the job takes them: its own nodes, warm ones, and then the others."""
    if not job.spares.warm and not job.spares.failures:
        return dict(free)
    warm = sorted(job.spares.warm, key=lambda node: job.spares.warm[node] != "ready")
    others = sorted(free, key=lambda node: node in job.spares.failures)
    return {node: free[node] for node in (*slots_by_node(job), *warm, *others) if node in free}


def destinations(job: Job, free: Mapping[str, int], links: Collection[Link], leaving: Collection[str]) -> list[str]:
    """The nodes that could take the ranks of one of the job's nodes, the best first."""
    own, size = slots_by_node(job), job.spec.nproc_per_node
    room = [node for node, count in warm_first(job, free).items() if count >= size and node not in own]
    return connected(room, links, own.keys() - leaving)


def choose(
    nodes: Sequence[str], count: int, used: Mapping[str, int], warm: Mapping[str, int], suspects: Mapping[str, int]
) -> list[str]:
    """Picks ``count`` warm spares, preferring fewer suspected faults, then fewer warm jobs, then fewer used slots.

    Jobs get different nodes where they can, because two may lose a node at once. Among equal nodes the last is chosen,
    because new jobs take the first.
    """
    willing = [node for node in reversed(nodes) if warm.get(node, 0) < MOST_JOBS]
    return sorted(willing, key=lambda node: (suspects.get(node, 0), warm.get(node, 0), used.get(node, 0)))[
        : max(count, 0)
    ]


def is_replaced(job: Job, leaving: int) -> bool:
    """Whether the job replaces ``leaving`` departing nodes. Under ``min-healthy`` it shrinks instead while it can."""
    return job.spec.policy != "min-healthy" or len(slots_by_node(job)) - leaving < job.spec.min_nodes


def can_wait(job: Job, leaving: int) -> bool:
    """Whether ranks on draining nodes benefit from training on until their replacement nodes are warm.

    Ranks of a job with shards don't, because a draining node gets no more shards.
    """
    return job.state == "RUNNING" and not dataset_status(job) and is_replaced(job, leaving)


def must_wait(job: Job, leaving: int) -> bool:
    """Whether ranks on ``leaving`` draining nodes keep running because their replacements are still warming up."""
    ready = sum(state == "ready" for state in job.spares.warm.values())
    return can_wait(job, leaving) and ready < min(leaving, len(job.spares.warm))


def outlook(job: Job, node: str, destination: str, others: int) -> str:
    """Tells the user what becomes of the job's ranks on a node that drains.

    Args:
        job: the job.
        node: the node.
        destination: where the ranks can go; empty if no node has room.
        others: how many nodes the job has without this one, once other drains are over.
    """
    ranks = [slot.rank for slot in job.slots if slot.node == node]
    several = len(ranks) > 1
    who = f"job {job.spec.name}: {'ranks' if several else 'rank'} {listed(ranks)}"
    slots = counted(job.spec.nproc_per_node, "free slot")
    fewer = f"the job continues with {counted(others, 'node')}"
    if job.spec.policy == "min-healthy" and others >= job.spec.min_nodes:
        return f"{who} {'end' if several else 'ends'}, and {fewer} (--restart-policy min-healthy)"
    if destination:
        moves = f"{who} {'move' if several else 'moves'} to {destination}"
        if job.spares.warm.get(destination, "ready") != "ready" and can_wait(job, len(slots_by_node(job)) - others):
            return f"{moves} once that node has imported the job's modules; the job trains until then"
        return moves
    nowhere = f"{who} {'have' if several else 'has'} nowhere to go, because no other node has {slots}"
    if others >= job.spec.min_nodes:
        return f"{nowhere}: {fewer}"
    return f"{nowhere}: the job is paused until one has, or until {seamark_command('undrain', node)}"
