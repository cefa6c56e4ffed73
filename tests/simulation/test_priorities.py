"""With random priorities, no job starves, is paused without need or loses a step, and no slot is given twice."""

from __future__ import annotations

import pytest
from worlds.queue_world import QueueWorld

from support.proofs import seeds

SEEDS = seeds(40, 5_000)


@pytest.mark.proof
@pytest.mark.parametrize("block", range(4))
def test_jobs_give_way_only_as_needed_and_all_finish(block: int) -> None:
    """``SEAMARK_SEED=17`` runs only that seed."""
    for seed in SEEDS[block::4]:
        try:
            QueueWorld(seed).run()
        except AssertionError as error:
            raise AssertionError(f"seed {seed}: {error}") from error


def test_jobs_were_paused_again_and_coordinators_were_killed_meanwhile() -> None:
    worlds = [QueueWorld(seed) for seed in range(12)]
    for world in worlds:
        world.run()
    assert sum(world.pauses.total() for world in worlds) > len(worlds)
    assert any(count > 1 for world in worlds for count in world.pauses.values())
    assert any(world.kills_in_a_pause for world in worlds)
