"""What the ranks conclude from each other's introductions."""

from __future__ import annotations

import pytest

from seamark.live.agreement import InMemory, Introduction, agree
from seamark.live.plan import Phase

PARTS = [(0,), (1,), (0,), (1,)]


def ranks(*memories: InMemory, committed: int = 0) -> list[Introduction]:
    return [Introduction(one, committed, "host", 100 + rank, f"id-{rank}") for rank, one in enumerate(memories)]


def kept(rank: int, phase: Phase = Phase.WHOLE) -> InMemory:
    return InMemory(phase, 7, PARTS[rank], PARTS, was_rank_0=rank == 0)


def test_a_new_process_gets_the_part_of_its_rank() -> None:
    found = agree(ranks(kept(0), InMemory(), kept(2), kept(3)))
    assert (found.plan.step, found.plan.sources, found.parts) == (7, {1: 3}, PARTS)
    assert (found.committed, found.attempt) == (7, "id-0")


@pytest.mark.parametrize(("lost", "noted", "step"), [(1, 7, 8), (0, 7, 7), (0, 8, 8), (0, 20, 7)])
def test_an_update_that_no_survivor_has_begun_needs_rank_0_or_its_note(lost: int, noted: int, step: int) -> None:
    memories = [InMemory() if rank == lost else kept(rank, Phase.READY) for rank in range(4)]
    assert agree(ranks(*memories, committed=noted)).plan.step == step


def test_without_a_state_the_hosts_know_the_committed_steps() -> None:
    found = agree(ranks(InMemory(), InMemory(), committed=12))
    assert (found.plan.step, found.parts, found.committed) == (None, [], 12)


def test_a_lost_part_is_named_as_its_directory_is() -> None:
    plan = agree(ranks(kept(0), InMemory(), kept(2), InMemory())).plan
    assert plan.why == "no rank has part 1 of the model at step 7 in memory"


def test_three_ranks_cannot_keep_two_parts() -> None:
    plan = agree(ranks(kept(0), kept(1), kept(2))).plan
    assert (plan.step, plan.why) == (None, "the number of ranks has changed")
