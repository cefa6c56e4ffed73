"""Which state is kept when replica groups did the same step in different quorums."""

from __future__ import annotations

from hypothesis import given
from hypothesis import strategies as st

from seamark._protocol.messages import Replica
from seamark._replicas.plan import HealingPlan, compute_plan, next_commit, participation


def replica(name: str, step: int, committed_in: int) -> Replica:
    return Replica(name, "i", f"{name}:1", f"{name}:2", step=step, world_size=1, committed_in=committed_in)


def plans_of(quorum: list[Replica], group_rank: int = 0) -> list[HealingPlan]:
    return [
        compute_plan(9, quorum, replica_id=member.replica_id, group_rank=group_rank, init_sync=True)
        for member in quorum
    ]


def test_a_replica_that_did_the_step_in_an_earlier_quorum_heals() -> None:
    quorum = [replica("a", 2, 1), replica("b", 2, 3), replica("c", 1, 4), replica("d", 2, 3)]
    plans = plans_of(quorum)
    assert [plan.recover_src_replica_rank for plan in plans] == [1, None, 3, None]
    assert [plan.store_address for plan in plans] == ["b:2"] * 4
    assert [participation(plan, use_async_quorum=True, mode="DYNAMIC", min_replica_size=1) for plan in plans] == [
        (None, 2),
        (0, 2),
        (None, 2),
        (1, 2),
    ]


@given(
    states=st.lists(st.tuples(st.integers(0, 2), st.integers(0, 2)), min_size=1, max_size=7),
    group_rank=st.integers(0, 9),
)
def test_after_healing_all_replicas_have_the_newest_state(states: list[tuple[int, int]], group_rank: int) -> None:
    quorum = [replica(f"r{number}", *state) for number, state in enumerate(states)]
    sources = [plan.recover_src_replica_rank for plan in plans_of(quorum, group_rank)]
    healed = {states[own if source is None else source] for own, source in enumerate(sources)}
    assert healed == {max(states)}


def test_a_commit_without_the_newest_state_is_not_attributed_to_the_quorum() -> None:
    """It was told not to heal. Were it known by the quorum, it would pass for who failed the step after in that."""
    quorum = [replica("a", 6, 9), replica("b", 5, 8)]
    assert next_commit(9, quorum, step=6, committed_in=9) == 9
    assert next_commit(9, quorum, step=5, committed_in=8) == 0
