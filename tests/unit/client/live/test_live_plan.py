"""How the ranks go on after a fault: a table, and random histories in which ranks die at any moment."""

from __future__ import annotations

import random

import pytest

from seamark.live.plan import PeerReport, StatePhase, decide, parts_of
from support.proofs import size

EMPTY, TORN, READY, WHOLE = StatePhase
HISTORIES = size(10_000, 300_000)


@pytest.mark.parametrize(
    ("reports", "step", "updating", "sources"),
    [
        ([(WHOLE, 7), (WHOLE, 7), (EMPTY, 0)], 7, set(), {2: 0}),
        ([(WHOLE, 8), (READY, 7), (EMPTY, 0)], 8, {1}, {2: 0}),
        ([(READY, 7), (READY, 7), (EMPTY, 0)], 8, {0, 1}, {2: 0}),
        ([(READY, 7), (WHOLE, 7), (EMPTY, 0)], 7, set(), {2: 0}),
        ([(WHOLE, 8), (TORN, 7), (EMPTY, 0)], 8, set(), {1: 0, 2: 0}),
        ([(WHOLE, 7), (EMPTY, 0), (WHOLE, 7), (EMPTY, 0)], 7, set(), {1: 0, 3: 2}),
        ([(EMPTY, 0), (TORN, 3)], None, set(), {}),
    ],
)
def test_the_ranks_go_on_from_the_newest_step_that_a_survivor_has(
    reports: list[tuple[StatePhase, int]], step: int | None, updating: set[int], sources: dict[int, int]
) -> None:
    plan = decide([PeerReport(*fields) for fields in reports])
    assert (plan.step, plan.updating, plan.sources) == (step, updating, sources)


def test_uncertain_gradients_count_only_after_a_passed_vote() -> None:
    ready = [PeerReport(READY, 7), PeerReport(READY, 7)]
    assert decide(ready, gradients_are_certain=False).step == 7
    assert decide([*ready, PeerReport(WHOLE, 8)], gradients_are_certain=False).step == 8


def test_a_part_of_the_model_comes_from_a_rank_with_the_same_part() -> None:
    reports = [
        PeerReport(WHOLE, 7, 0, 0),
        PeerReport(EMPTY, 0, 0, 1),
        PeerReport(EMPTY, 0, 0, 0),
        PeerReport(WHOLE, 7, 1, 1),
    ]
    assert decide(reports).sources == {1: 3, 2: 0}
    lost = decide([*reports[:3], PeerReport(EMPTY, 0, 0, 1)])
    assert (lost.step, lost.why) == (None, "no rank has part 1 of the model at step 7 in memory")


@pytest.mark.parametrize(
    ("before", "ranks", "after"),
    [
        ([(), ()], 3, [(), (), ()]),
        ([(0,), (1,), (0,), (1,)], 2, [(0,), (1,)]),
        ([(0,), (1,)], 4, [(0,), (1,), (0,), (1,)]),
        ([(0,), (1,), (0,), (1,)], 3, None),
        ([(0,), (0,), (1,), (1,)], 2, None),
        ([], 2, None),
    ],
)
def test_whole_replicas_can_leave_and_come(before: list[tuple[int, ...]], ranks: int, after: object) -> None:
    assert parts_of(before, ranks) == after


class World:
    """Ranks that compute steps. No rank passes a vote before all ranks have complete gradients."""

    def __init__(self, seed: int) -> None:
        self.chance = random.Random(seed)
        self.parts = self.chance.choice([1, 2, 4])
        size = self.parts * self.chance.choice([2, 3])
        self.phase = [WHOLE] * size
        self.step = [5] * size
        self.committed = 5

    def part(self, rank: int) -> int:
        return rank % self.parts

    def train(self, moves: int) -> None:
        """Some moves of random ranks, each at its own pace."""
        for _ in range(moves):
            rank = self.chance.randrange(len(self.phase))
            step = self.step[rank]
            if self.phase[rank] is WHOLE:
                if all(other >= step for other in self.step):
                    self.phase[rank] = READY
            elif all(other > step or phase is READY for other, phase in zip(self.step, self.phase, strict=True)):
                self.update(rank)

    def update(self, rank: int) -> None:
        self.phase[rank], self.step[rank] = WHOLE, self.step[rank] + 1
        self.committed = max(self.committed, self.step[rank])

    def fail(self) -> None:
        for rank in range(len(self.phase)):
            if self.chance.random() < 0.25:
                self.phase[rank] = self.chance.choice([EMPTY, TORN])

    def recover(self, certain: bool) -> bool:
        """Carries out the plan, perhaps only in part because another fault comes. False: the state is lost."""
        parts = [self.part(rank) for rank in range(len(self.phase))]
        reports = [PeerReport(*fields) for fields in zip(self.phase, self.step, parts, parts, strict=True)]
        plan = decide(reports, gradients_are_certain=certain)
        survivors = {report.shard for report in reports if report.phase >= READY}
        if plan.step is None:
            assert len(survivors) < self.parts, f"every part has a survivor: {reports}"
            return False
        # On NCCL a step is repeated if all ranks that had committed it are lost.
        committed = self.committed if certain else max(report.step for report in reports if report.phase >= READY)
        assert plan.step >= committed, f"a committed step is lost: {reports}"
        assert all(reports[rank].phase < READY for rank in plan.sources), f"a complete state is overwritten: {reports}"
        again = self.chance.random() < 0.3
        for rank in plan.updating:
            if not again or self.chance.random() < 0.5:
                self.update(rank)
        for rank, source in plan.sources.items():
            assert self.part(rank) == self.part(source)
            if self.step[source] == plan.step and (not again or self.chance.random() < 0.5):
                self.phase[rank], self.step[rank] = WHOLE, plan.step
        if again:
            self.fail()
            return self.recover(certain)
        assert set(self.step) == {plan.step}
        self.phase = [WHOLE] * len(self.phase)
        return True


@pytest.mark.proof
@pytest.mark.parametrize("certain", [True, False], ids=["certain", "uncertain"])
def test_no_committed_step_is_lost_whatever_dies_when(certain: bool) -> None:
    recovered = 0
    for seed in range(HISTORIES):
        world = World(seed)
        for _ in range(3):
            world.train(world.chance.randrange(1, 60))
            world.fail()
            if not world.recover(certain):
                break
            recovered += 1
    assert recovered > HISTORIES
