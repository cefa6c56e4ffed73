"""Assigns ranks to nodes. Pure functions of the job and the free slots."""

from __future__ import annotations

from collections import deque
from collections.abc import Collection, Mapping, Sequence
from types import MappingProxyType

from seamark._base.environment import COMMAND
from seamark._base.shortening import listed
from seamark._protocol.codec import MAX_BODY, UnsendableError, encode
from seamark._protocol.messages import JobSpec, NodeGpus, PrepareJob, Slot
from seamarkd.common.counts import counted
from seamarkd.config.directories import MAX_JOB_NAME
from seamarkd.config.slots import named_gpus
from seamarkd.coordinator.model.nodes.links import Link, connected, explained

SLOT_BYTES = 130
"""Size of one rank's slot in a roster: with the name of its node, without the name of the job."""


def place(
    spec: JobSpec, free_slots: Mapping[str, int], links: Collection[Link] = (), before: Collection[str] = ()
) -> list[Slot] | None:
    """The slots of a new start; None if too few nodes have room and reach each other.

    ``free_slots`` has the preferred nodes first. ``links`` are the pairs of nodes that can't reach each other.
    ``before`` are the nodes of the previous start, in the order of their ranks.
    """
    room = [node for node, free in free_slots.items() if free >= spec.nproc_per_node]
    nodes = connected(room, links)[: spec.max_nodes]
    if len(nodes) < spec.min_nodes:
        return None
    # A new node takes the ranks of one that has left, because the spares of the others serve only their own ranks.
    staying, new = set(nodes), deque(node for node in nodes if node not in before)
    nodes = [*(node if node in staying else new.popleft() for node in before if node in staying or new), *new]
    return [slot for group_rank, node in enumerate(nodes) for slot in _on_node(spec, group_rank, node, 0)]


def fill(
    spec: JobSpec,
    slots: Sequence[Slot],
    free_slots: Mapping[str, int],
    placement: int,
    links: Collection[Link] = (),
) -> list[Slot]:
    """Slots for the ranks that have none, up to MAX nodes.

    A rank joins its worker group; a group without a node gets a node where the job has no slot.

    Args:
        spec: the job.
        slots: the slots that the job has. They don't change.
        free_slots: number of free slots by node, the preferred nodes first.
        placement: the number of this change.
        links: pairs of nodes that can't reach each other.
    """
    home = {slot.group_rank: slot.node for slot in slots}
    have = {slot.rank for slot in slots}
    taken = set(home.values())
    room = [node for node, free in free_slots.items() if free >= spec.nproc_per_node and node not in taken]
    empty = deque(connected(room, links, taken))
    found: list[Slot] = []
    for group_rank in range(spec.max_nodes):
        node = home.get(group_rank) or (empty.popleft() if empty else "")
        if node in free_slots:
            found += [slot for slot in _on_node(spec, group_rank, node, placement) if slot.rank not in have]
    return found


def leaves_the_choice(env: Mapping[str, str], node: NodeGpus) -> bool:
    """Whether a job with this environment gets GPUs assigned: it names none, or just repeats the node's list.

    The second happens if ``seamark up`` and ``seamark run`` inherit the variable from the same shell.
    """
    return named_gpus(env, node.variables) in (None, node.names)


def beside_other_programs(
    spec: JobSpec, free_slots: Mapping[str, int], sizes: Mapping[str, int], held: Mapping[str, int]
) -> dict[str, int]:
    """Returns the free slots without those whose GPUs other programs hold, unless the job could never run then.

    Args:
        spec: the job.
        free_slots: number of free slots by node.
        sizes: all slots of each node.
        held: how many GPUs other programs hold, by node.
    """

    def has_enough(node: str) -> bool:
        # A command that starts its own ranks may use any GPU.
        return node not in held or (COMMAND not in spec.env and sizes[node] - held[node] >= spec.nproc_per_node)

    kept = {node: count - held.get(node, 0) for node, count in free_slots.items() if has_enough(node)}
    is_enough = sum(sizes[node] >= spec.nproc_per_node for node in kept) >= spec.min_nodes
    return kept if is_enough else dict(free_slots)


def _on_node(spec: JobSpec, group_rank: int, node: str, placement: int) -> list[Slot]:
    first = group_rank * spec.nproc_per_node
    return [
        Slot(
            member=f"{spec.name}/{rank}",
            rank=rank,
            local_rank=rank - first,
            node=node,
            group_rank=group_rank,
            placed=placement,
        )
        for rank in range(first, first + spec.nproc_per_node)
    ]


def waits_for(
    spec: JobSpec,
    free_slots: Mapping[str, int],
    links: Collection[Link] = (),
    *,
    agent_away: bool,
    out_of_use: Mapping[str, str] = MappingProxyType({}),
    in_use: str = "",
    missing: str = "",
) -> str:
    """Says what a job without slots waits for, and what an operator can change.

    Args:
        spec: the job.
        free_slots: number of free slots by node.
        links: pairs of nodes that can't reach each other.
        agent_away: a guest of a shared cluster has to start an agent.
        out_of_use: by node with enough slots: why it takes no workers.
        in_use: which jobs use the slots that would be enough.
        missing: which hosts a scheduler has not started yet. It replaces the count of free slots.
    """
    if agent_away:
        return "waits for its user's agent: seamark up starts it"
    most_first = sorted(free_slots.items(), key=lambda item: -item[1])
    slots = counted(spec.nproc_per_node, "free slot") + (" each" if spec.min_nodes > 1 else "")
    slots = "no other job" if COMMAND in spec.env else slots
    room = [
        f"waits for {counted(spec.min_nodes, 'node')} with {slots}",
        f"free now: {listed(f'{count} on {node}' for node, count in most_first) or 'no slot'}",
    ]
    parts = [
        *([missing] if missing else room),
        out_of_use and f"out of use: {listed(f'{node} ({why})' for node, why in out_of_use.items())}",
        in_use,
        explained(free_slots.keys(), links),
    ]
    return "; ".join(part for part in parts if part)


def larger_than(spec: JobSpec, slots: Mapping[str, int]) -> str:
    """Why nodes with these slots could never run the job, even if no other job ran; empty if they could."""
    if len(slots) < spec.min_nodes:
        return ""  # more nodes may come
    if sum(count >= spec.nproc_per_node for count in slots.values()) >= spec.min_nodes:
        return ""
    return (
        f"--nproc-per-node {spec.nproc_per_node} on {counted(spec.min_nodes, 'node')} is more than the nodes have: "
        f"{listed(f'{node} {count}' for node, count in slots.items())} slots (agent.slots in seamark.toml)"
    )


def beyond_a_guest(spec: JobSpec, slots: Mapping[str, int]) -> str:
    """Why the job of a guest of a shared cluster could never run on the guest's node; empty if it could."""
    if not slots:
        return "you have no agent in this cluster to run your jobs: start it with seamark up"
    if spec.min_nodes > 1:
        return f"--nnodes {spec.min_nodes}: a shared cluster runs on one host; write --nnodes 1"
    if spec.priority > 0:
        return f"--priority {spec.priority}: only the owner of a shared cluster may go before others; write 0 or less"
    return ""


def refusal(spec: JobSpec) -> str | None:
    """Why this job is refused on any cluster, and what the user can do; None if it is not."""
    if not spec.name.isprintable():
        return f"--name {spec.name!a}: a job's name must be printable text"
    if len(spec.name.encode()) > MAX_JOB_NAME:
        return f"--name {spec.name[:40]}...: a job's name may have {MAX_JOB_NAME} bytes at most"
    if spec.max_nodes < spec.min_nodes:
        return f"--nnodes {spec.min_nodes}:{spec.max_nodes}: the maximum is below the minimum; write MIN:MAX"
    return _too_large(spec)


def _too_large(spec: JobSpec) -> str | None:
    """Returns an error if the job's roster would not fit into one message, and otherwise None."""
    ranks = spec.min_ranks * (SLOT_BYTES + len(spec.name.encode()))
    try:
        if len(encode(PrepareJob(0, spec, store=True))[1]) + ranks <= MAX_BODY:
            return None
    except UnsendableError as error:
        return str(error)
    return (
        f"the arguments, environment and rank list (world size {spec.min_ranks:,}) of this job are more than the "
        f"{MAX_BODY:,} bytes of a message to its nodes: put file names into a file"
    )
