"""What each rank tells the others at the begin of an iteration, and what all ranks conclude from it."""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

from seamark._state.schema import Shard
from seamark.live.plan import PeerPlan, PeerReport, StatePhase, decide, parts_of


class InMemory(NamedTuple):
    """The state that a process has kept through a fault."""

    phase: StatePhase = StatePhase.EMPTY
    step: int = 0
    part: Shard = ()
    parts: Sequence[Shard] = ()
    """By rank: the part that it had before the fault."""
    was_rank_0: bool = False
    has_own_objects: bool = False
    """Whether each rank has objects of its own, which a lost one may not have copied in this step."""
    differing: Sequence[str] = ()
    """The objects that each rank has of its own, as a pipeline's stages. Then each rank has a part of its own."""


class Introduction(NamedTuple):
    """One rank's message to all others."""

    memory: InMemory
    committed: int
    """The committed steps as its host has noted them."""
    random_id: str


class Agreement(NamedTuple):
    """How the ranks go on. The lists have an entry for each rank."""

    plan: PeerPlan
    parts: list[Shard]
    """The part that each rank needs; empty if the ranks have to find it out from their new objects."""
    committed: int
    """The most steps that were committed before the fault."""
    attempt: str
    """The id of this iteration. No other iteration has it, also not in another job."""
    differing: Sequence[str] = ()


def agree(ranks: Sequence[Introduction]) -> Agreement:
    """The agreement, which each rank computes from the same messages."""
    memories = [rank.memory for rank in ranks]
    # A fault may have come while the ranks found out that they differ.
    before = max((memory.parts for memory in memories), key=lambda parts: len(set(parts)))
    differing = next((memory.differing for memory in memories if memory.differing), ())
    wanted = None if differing and len(before) != len(ranks) else parts_of(before, len(ranks))
    if wanted is None:
        plan = PeerPlan(None, why="the number of ranks has changed" if before else "no rank has a state in memory")
    else:
        known = dict.fromkeys([*sorted(wanted), *(memory.part for memory in memories)])
        numbers = {part: number for number, part in enumerate(known)}
        reports = [
            PeerReport(memory.phase, memory.step, numbers[memory.part], numbers[part])
            for memory, part in zip(memories, wanted, strict=True)
        ]
        # Only rank 0 of the interrupted step knows whether it has sent all buffers that it has changed. A host's
        # record of the commit proves that all ranks have got as far as the vote.
        certain = any(memory.was_rank_0 and not memory.has_own_objects for memory in memories)
        certain |= max(rank.committed for rank in ranks) == max(memory.step for memory in memories) + 1
        plan = decide(reports, gradients_are_certain=certain)
        if plan.step == 0:
            # The script may have begun to change the first weights, as DDP does.
            plan = PeerPlan(None, why="no step was committed")
    return Agreement(
        plan=plan,
        parts=wanted or [],
        committed=max(max(rank.memory.step, rank.committed) for rank in ranks),
        attempt=ranks[0].random_id,
        differing=differing,
    )
