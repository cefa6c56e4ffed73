"""How the ranks agree on a step and its sources from the state that each reports."""

from __future__ import annotations

import pytest

from seamark.live.agreement import InMemory, Introduction, agree
from seamark.live.plan import StatePhase

PARTS = [(0,), (1,), (0,), (1,)]


def ranks(*memories: InMemory, committed: int = 0) -> list[Introduction]:
    return [Introduction(memory, committed, f"id-{rank}") for rank, memory in enumerate(memories)]


def kept(rank: int, phase: StatePhase = StatePhase.WHOLE) -> InMemory:
    return InMemory(phase, 7, PARTS[rank], PARTS, was_rank_0=rank == 0)


def test_a_new_process_gets_the_part_of_its_rank() -> None:
    found = agree(ranks(kept(0), InMemory(), kept(2), kept(3)))
    assert (found.plan.step, found.plan.sources, found.parts) == (7, {1: 3}, PARTS)
    assert (found.committed, found.attempt) == (7, "id-0")


@pytest.mark.parametrize(("lost", "noted", "step"), [(1, 7, 8), (0, 7, 7), (0, 8, 8), (0, 20, 7)])
def test_an_update_that_no_survivor_began_counts_only_if_rank_0_survives_or_recorded_it(
    lost: int, noted: int, step: int
) -> None:
    memories = [InMemory() if rank == lost else kept(rank, StatePhase.READY) for rank in range(4)]
    assert agree(ranks(*memories, committed=noted)).plan.step == step


def test_the_committed_step_is_known_although_no_rank_has_a_state() -> None:
    found = agree(ranks(InMemory(), InMemory(), committed=12))
    assert (found.plan.step, found.parts, found.committed) == (None, [], 12)


def test_a_lost_part_of_the_model_is_named_by_its_shard_number() -> None:
    plan = agree(ranks(kept(0), InMemory(), kept(2), InMemory())).plan
    assert plan.why == "no rank has part 1 of the model at step 7 in memory"


def test_three_ranks_cannot_keep_two_parts() -> None:
    plan = agree(ranks(kept(0), kept(1), kept(2))).plan
    assert (plan.step, plan.why) == (None, "the number of ranks has changed")
