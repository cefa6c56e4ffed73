"""Chooses the step to resume from after a fault, and which ranks send their state to which.

The plan is a pure function of the ranks' reports.

A step ends in three phases: all gradients are complete, all ranks vote, each rank updates its state. No rank passes the
vote before all ranks have complete gradients. So if one rank has updated its state, every other survivor can do so too,
and the survivors always find a common step.
"""

from __future__ import annotations

from collections.abc import Sequence
from enum import IntEnum
from typing import NamedTuple


class StatePhase(IntEnum):
    """What a rank has in memory."""

    EMPTY = 0
    """No state: a new process."""
    TORN = 1
    """The state is inconsistent, for example because an update started and failed."""
    READY = 2
    """The state of ``step``, and complete gradients to update it."""
    WHOLE = 3
    """A consistent state at the start of ``step``."""


class PeerReport(NamedTuple):
    """One rank's input to the recovery plan.

    Attributes:
        phase: the condition of the rank's in-memory state.
        step: the next step to compute.
        shard: the model shard that the rank holds. Ranks with the same shard have equal states.
        wanted: the shard that the rank needs from now on.
    """

    phase: StatePhase
    step: int
    shard: int = 0
    wanted: int = 0


class PeerPlan(NamedTuple):
    """The plan for resuming from the memory of the surviving ranks.

    Attributes:
        step: the next step of all ranks; None if a shard is lost.
        updating: the ranks that still have to apply their last update.
        sources: maps each rank without a usable state to the rank that sends it a state.
        why: where the state comes from, or why no rank has it.
    """

    step: int | None
    updating: frozenset[int] = frozenset()
    sources: dict[int, int] = {}  # noqa: RUF012 - never changed
    why: str = ""


def decide(reports: Sequence[PeerReport], *, gradients_are_certain: bool = True) -> PeerPlan:
    """Computes the recovery plan. Every rank gets the same result from the same reports.

    Args:
        reports: the report of each rank.
        gradients_are_certain: whether READY proves that the step has all it needs: complete gradients, and the buffers
            of rank 0. Otherwise an update counts only if a rank has passed the vote.
    """
    usable = {
        rank: peer
        for rank, peer in enumerate(reports)
        if peer.phase in (StatePhase.READY, StatePhase.WHOLE) and peer.shard == peer.wanted
    }
    if not usable:
        return PeerPlan(None, why="no rank has a state in memory")
    step = max(peer.step for peer in usable.values())
    if gradients_are_certain and all(peer.phase is StatePhase.READY and peer.step == step for peer in usable.values()):
        # All survivors can apply this step, although none has: not even the current step is lost.
        step += 1
    updating = frozenset(
        rank for rank, peer in usable.items() if peer.phase is StatePhase.READY and peer.step == step - 1
    )
    holders = updating | {rank for rank, peer in usable.items() if peer.step == step}
    sources: dict[int, int] = {}
    for rank, report in enumerate(reports):
        if rank in holders:
            continue
        same = [holder for holder in holders if reports[holder].shard == report.wanted]
        if not same:
            return PeerPlan(None, why=f"no rank has part {report.wanted} of the model at step {step} in memory")
        busy = list(sources.values())
        sources[rank] = min(same, key=lambda holder: (busy.count(holder), holder))
    why = "all ranks kept their state in memory"
    if sources:
        ranks = f"rank {min(sources)}" if len(sources) == 1 else f"ranks {', '.join(map(str, sources))}"
        why = f"{ranks} got the state from the memory of another rank"
    return PeerPlan(step, updating, sources, why)


def parts_of(before: Sequence[tuple[int, ...]], world_size: int) -> list[tuple[int, ...]] | None:
    """Returns the model shard that each rank needs, given the shards that the ranks held ``before``.

    The world size may only change by whole replicas. Otherwise the result is None.
    """
    if len(before) == world_size:
        return list(before)
    replica = len(set(before))
    repeats = replica and all(part == before[rank % replica] for rank, part in enumerate(before))
    return [before[rank % replica] for rank in range(world_size)] if repeats and world_size % replica == 0 else None
