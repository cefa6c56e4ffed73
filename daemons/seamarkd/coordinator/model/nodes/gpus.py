"""Which GPUs each job has on each of its nodes. Pure rules.

An agent says which GPUs it has, and shows a job's ranks those that the roster names. The choice is made here, because
the agents of a shared cluster have the same GPUs and do not know each other. A job has its GPUs as long as it has slots
on their node, so nothing has to be given back.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence

from seamark._base.shortening import listed
from seamark._protocol.messages import GpuUse, JobSpec, NodeGpus, Slot
from seamarkd.common.jobs import ENDED
from seamarkd.config.slots import NVIDIA_VARIABLES, is_gpu_name, named_gpus
from seamarkd.coordinator.model.cluster import Cluster
from seamarkd.coordinator.model.jobs.job import Job
from seamarkd.coordinator.model.nodes.placement import leaves_the_choice

CURE = "if a job needs no GPU, run it with an empty CUDA_VISIBLE_DEVICES; see also agent.slots (docs/operate/hosts.md)"

Place = tuple[str, str]
"""A GPU: its host and its name there."""


def choose(offered: Sequence[str], count: int, ranks: Mapping[str, int], before: Collection[str] = ()) -> list[str]:
    """The GPUs for a job's ranks on a node, in the order of the node's list. There may be fewer than ranks.

    Args:
        offered: the node's GPUs.
        count: the job's ranks on the node.
        ranks: how many ranks of other jobs, and other programs, each GPU has. Those with the fewest are chosen.
        before: the GPUs of the job's previous start. They are preferred to others with as many ranks.
    """
    best = sorted(offered, key=lambda gpu: (ranks.get(gpu, 0), gpu not in before))[:count]
    return [gpu for gpu in offered if gpu in best]


def unassigned(spec: JobSpec, node: NodeGpus | None) -> list[str]:
    """The GPUs that a job's ranks take by LOCAL_RANK on a node where none are assigned to it.

    The job has named them itself, or it began under a release that assigned none, and sees all GPUs of the host.
    """
    own = named_gpus(spec.env, node.variables if node else NVIDIA_VARIABLES)
    if own is not None:
        return own
    return [str(number) for number in range(spec.nproc_per_node)] if node else []


def uses_of(cluster: Cluster, spec: JobSpec, slots: Iterable[Slot], gpus: Mapping[str, list[str]]) -> Iterator[GpuUse]:
    """The GPU of each rank that has one. ``gpus`` are those that are assigned to the job, by node."""
    by_node = dict(gpus)
    for slot in slots:
        if slot.node not in by_node:
            node = cluster.nodes.get(slot.node)
            by_node[slot.node] = unassigned(spec, node.gpus if node else None)
        names = by_node[slot.node]
        if slot.local_rank < len(names) and is_gpu_name(names[slot.local_rank]):
            yield GpuUse(slot.node, names[slot.local_rank], spec.name, slot.rank)


class GpuUses:
    """Which ranks use each GPU at one moment.

    Args:
        cluster: the jobs and nodes.
        nodes: only the GPUs of these nodes are of interest; by default all.
    """

    def __init__(self, cluster: Cluster, nodes: Collection[str] | None = None) -> None:
        living = [job for job in cluster.jobs.values() if job.state not in ENDED]
        self._is_shared = any(job.origin.user for job in living) or any(node.user for node in cluster.nodes.values())
        self.all = [use for uses in cluster.reserved_gpus.values() for use in uses]
        for job in living:
            slots = (
                job.slots if nodes is None or self._is_shared else [slot for slot in job.slots if slot.node in nodes]
            )
            self.all += uses_of(cluster, job.spec, slots, job.places.gpus) if slots else ()
        self._jobs: dict[Place, list[str]] = defaultdict(list)
        for use in self.all:
            self._jobs[self._place(use.node, use.gpu)].append(use.job)

    def _place(self, node: str, gpu: str) -> Place:
        # The nodes of a shared cluster are all on one host.
        return "" if self._is_shared else node, gpu

    def jobs(self, node: str, gpu: str) -> list[str]:
        """The job of each rank that uses this GPU."""
        return self._jobs.get(self._place(node, gpu), [])

    def sharing(self) -> dict[str, str]:
        """For each job that has a GPU in common with other jobs: a sentence that says so."""
        gpus: dict[str, list[str]] = defaultdict(list)
        others: dict[str, Counter[str]] = defaultdict(Counter)
        for use in self.all:
            if found := [job for job in self.jobs(use.node, use.gpu) if job != use.job]:
                gpus[use.job].append(f"GPU {use.gpu} of {use.node}")
                others[use.job].update(found)
        return {job: f"shares {listed(gpus[job])} with {listed(others[job])}: {CURE}" for job in gpus}


def gpus_for(cluster: Cluster, job: Job, name: str, uses: GpuUses) -> list[str] | None:
    """The GPUs that a job would get on this node now; None if its own environment decides."""
    node = cluster.nodes[name].gpus
    if node is None or not leaves_the_choice(job.spec.env, node):
        return None
    ranks = {gpu: sum(other != job.spec.name for other in uses.jobs(name, gpu)) for gpu in node.names}
    for gpu in ranks.keys() & node.held:
        ranks[gpu] += 1
    return choose(node.names, job.spec.nproc_per_node, ranks, job.places.gpus.get(name, []))


def assign(cluster: Cluster, job: Job, nodes: Collection[str]) -> None:
    """Gives a job its GPUs on nodes where its ranks are about to start."""
    uses = GpuUses(cluster, nodes)
    for name in nodes:
        chosen = gpus_for(cluster, job, name, uses)
        job.places.gpus.pop(name, None)
        if chosen is not None:
            job.places.gpus[name] = chosen
    job.texts.shared_gpus = GpuUses(cluster, {slot.node for slot in job.slots}).sharing().get(job.spec.name, "")


def note_sharing(cluster: Cluster) -> list[Job]:
    """Notes in each job which GPUs it shares now, and returns the jobs for which that has changed."""
    sharing = GpuUses(cluster).sharing()
    changed = [job for name, job in cluster.jobs.items() if job.texts.shared_gpus != sharing.get(name, "")]
    for job in changed:
        job.texts.shared_gpus = sharing.get(job.spec.name, "")
    return changed
