"""Finds the state of a member from the answer of its quorum and the job's rank assignment."""

from __future__ import annotations

from collections.abc import Sequence

from seamark._protocol.messages import Member
from seamark.inprocess.rank_assignment import assign
from seamark.inprocess.ranks import Assignment, Place
from seamark.inprocess.state import NODE_KEY, Mode, State


def place(
    assignment: Assignment,
    members: Sequence[Member],
    member: str,
    *,
    iteration: int,
    restarts: int,
    initial_world_size: int,
    fn_exception: Exception | None = None,
) -> tuple[State, str]:
    """The state of a member, and why it was dropped (empty if it was not).

    Args:
        assignment: the job's rank assignment.
        members: the members of the quorum.
        member: the name of the member.
        iteration, restarts: from the quorum's answer.
        initial_world_size: the world size with which the job was started.
        fn_exception: what the function raised here in the last iteration.

    Raises:
        RestartAbort: the assignment leaves no valid ranks.
    """
    own = next(peer for peer in members if peer.member == member)
    places = [Place(peer.member, peer.initial_rank, peer.keys) for peer in members]
    ranks = assign(assignment, places, initial_world_size)
    rank_of = {placed.member: placed.rank for placed in ranks.places}
    active = len(ranks.places) if ranks.active_world_size is None else ranks.active_world_size
    reason = (ranks.discarded or {}).get(member, "")
    rank = rank_of.get(member, -1)
    mode = Mode.TERMINATED if rank < 0 else Mode.ACTIVE if rank < active else Mode.INACTIVE
    beside = [peer for peer in members if _host(peer) == _host(own) and 0 <= rank_of.get(peer.member, -1) < active]
    state = State(
        iteration=iteration,
        restarts=restarts,
        rank=rank,
        world_size=len(ranks.places),
        active_rank=rank if mode is Mode.ACTIVE else None,
        active_world_size=active,
        local_rank=own.local_rank,
        local_world_size=len(beside),
        initial_rank=own.initial_rank,
        initial_world_size=initial_world_size,
        mode=mode,
        fn_exception=fn_exception,
    )
    return state, reason


def _host(member: Member) -> str:
    return member.keys.get(NODE_KEY, member.node)
