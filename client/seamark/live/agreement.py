"""The reports that ranks exchange when a wrapper iteration starts, and the recovery plan derived from them."""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

from seamark._state.schema import Shard
from seamark.live.plan import PeerPlan, PeerReport, StatePhase, decide, parts_of


class InMemory(NamedTuple):
    """Describes the live state that a process still holds in memory after a fault."""

    phase: StatePhase = StatePhase.EMPTY
    step: int = 0
    part: Shard = ()
    parts: Sequence[Shard] = ()
    """The model shard that each rank held before the fault, indexed by rank."""
    was_rank_0: bool = False
    has_own_objects: bool = False
    """Whether there are rank-local objects, which a lost rank may not have copied in this step."""
    differing: Sequence[str] = ()
    """Names of objects that differ by rank, such as pipeline stages. If there are any, no two ranks are replicas."""


class Introduction(NamedTuple):
    """The message that each rank sends to all others when a wrapper iteration starts."""

    memory: InMemory
    committed: int
    """The number of committed steps, as recorded on this rank's host."""
    random_id: str


class Agreement(NamedTuple):
    """The ranks' shared decision on how to resume. The lists are indexed by rank."""

    plan: PeerPlan
    parts: list[Shard]
    """The model shard that each rank needs; empty if the ranks must derive it from their newly built objects."""
    committed: int
    """The highest number of committed steps that any rank knows of."""
    attempt: str
    """The id of this wrapper iteration, unique across iterations and jobs."""
    differing: Sequence[str] = ()


def agree(ranks: Sequence[Introduction]) -> Agreement:
    """Decides how to resume. Every rank computes the same result from the same messages."""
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
