"""The recovery plan: which replica groups heal from which after a quorum, and which take part in the step.

Each rank of each replica group computes the plan from the same quorum, so all plans agree without a message. The rules
are those of torchft's manager, and its test vectors pass unchanged. One rule is added: a state is identified by its
step and by the quorum that committed the step, because two groups may have done the same step without each other.
`Replica` and `HealingPlan` have the field names of the vectors:

    >>> from seamark._protocol.messages import Replica
    >>> from seamark._replicas.plan import compute_plan, participation
    >>> def replica(name, step):
    ...     return Replica(name, "incarnation", f"{name}:1", f"{name}:2", step=step, world_size=1)
    >>> quorum = [replica("a", 7), replica("b", 0), replica("c", 7)]
    >>> plan = compute_plan(1, quorum, replica_id="b", group_rank=0, init_sync=True)
    >>> plan.heal, plan.recover_src_replica_rank, plan.recover_src_manager_address, plan.store_address
    (True, 0, 'a:1', 'a:2')
    >>> participation(plan, use_async_quorum=True, mode="DYNAMIC", min_replica_size=1)
    (None, 2)
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Literal

from msgspec import Struct

from seamark._base.shortening import listed
from seamark._protocol.messages import Replica

__all__ = ["HealingPlan", "Mode", "compute_plan", "next_commit", "participation"]

Mode = Literal["DYNAMIC", "FIXED_WITH_SPARES"]
"""Whether all replica groups take part, or only the first ``min_replica_size``, with the others as spares."""


class HealingPlan(Struct, frozen=True):
    """What one rank of one replica group does after a quorum.

    A replica rank is the position of a replica group in the quorum, sorted by id.

    Attributes:
        quorum_id: the quorum.
        replica_rank: the replica rank of the rank's own group.
        replica_world_size: the number of replica groups in the quorum.
        recover_src_manager_address: ``address`` of the group to heal from; empty unless `heal`.
        recover_src_replica_rank: the replica rank of that group; None unless `heal`.
        recover_dst_replica_ranks: the replica ranks that heal from this rank's group.
        store_address: the store in which this group rank meets its peers: that of the primary.
        max_step: the step to take part in: the highest of the quorum.
        max_replica_rank: this group's position among the groups with the latest state; None if this rank's group is
            behind.
        max_world_size: how many replica groups have the latest state.
        heal: whether this rank's group must fetch a state before it may take part.
        commit_failures: the most failed commits in a row that any group reports.
    """

    quorum_id: int
    replica_rank: int
    replica_world_size: int
    recover_src_manager_address: str
    recover_src_replica_rank: int | None
    recover_dst_replica_ranks: list[int]
    store_address: str
    max_step: int
    max_replica_rank: int | None
    max_world_size: int
    heal: bool
    commit_failures: int


def compute_plan(
    quorum_id: int, participants: Sequence[Replica], *, replica_id: str, group_rank: int, init_sync: bool
) -> HealingPlan:
    """Compute the plan of one rank. With ``init_sync`` all groups begin with the primary's parameters at step 0.

    Different group ranks choose different sources, so that stores and transfers spread over the groups with the latest
    state.
    """
    replicas = sorted(participants, key=lambda replica: replica.replica_id)
    ids = [replica.replica_id for replica in replicas]
    if replica_id not in ids:
        raise ValueError(
            f"replica {replica_id} is not in quorum {quorum_id} of {listed(ids) or 'nobody'}: it has to join "
            "before it can have a plan"
        )
    own = ids.index(replica_id)

    latest = _latest(replicas)
    max_step, _ = latest
    at_max = [rank for rank, replica in enumerate(replicas) if (replica.step, replica.committed_in) == latest]
    primary = at_max[group_rank % len(at_max)]

    everybody = init_sync and max_step == 0
    recovering = [rank for rank in range(len(replicas)) if rank not in at_max or (everybody and rank != primary)]
    sources = [rank for rank in range(len(replicas)) if rank not in recovering]
    source_of = {rank: sources[(index + group_rank) % len(sources)] for index, rank in enumerate(recovering)}
    source = source_of.get(own)

    return HealingPlan(
        quorum_id=quorum_id,
        replica_rank=own,
        replica_world_size=len(replicas),
        recover_src_manager_address="" if source is None else replicas[source].address,
        recover_src_replica_rank=source,
        recover_dst_replica_ranks=[rank for rank in recovering if source_of[rank] == own],
        store_address=replicas[primary].store_address,
        max_step=max_step,
        max_replica_rank=at_max.index(own) if own in at_max else None,
        max_world_size=len(at_max),
        heal=source is not None,
        commit_failures=max(replica.commit_failures for replica in replicas),
    )


def next_commit(quorum_id: int, participants: Sequence[Replica], *, step: int, committed_in: int) -> int:
    """The ``committed_in`` of a rank after it commits a step, from the step and ``committed_in`` of its state before.

    It is the quorum's id; 0 for a rank that was behind and did not heal, because its state differs from that of the
    others.
    """
    return quorum_id if (step, committed_in) == _latest(participants) else 0


def _latest(participants: Sequence[Replica]) -> tuple[int, int]:
    """Returns ``(step, committed_in)`` of the newest state: the highest step, with ties going to the latest quorum."""
    return max((replica.step, replica.committed_in) for replica in participants)


def participation(
    plan: HealingPlan, *, use_async_quorum: bool, mode: Mode, min_replica_size: int
) -> tuple[int | None, int]:
    """Returns this replica group's rank in the next step (None if it contributes zeros) and the participant count.

    ``use_async_quorum``: the quorum was requested during the forward pass, so a group that heals misses this step.
    Otherwise it has healed before the step and takes part.
    """
    if use_async_quorum:
        rank, world_size = plan.max_replica_rank, plan.max_world_size
    else:
        rank, world_size = plan.replica_rank, plan.replica_world_size
    if mode == "FIXED_WITH_SPARES":
        world_size = min(world_size, min_replica_size)
    return (rank if rank is not None and rank < world_size else None), world_size
