"""Every shard is done exactly once, whatever dies: schedules of workers, zombies, a network and a coordinator."""

from __future__ import annotations

import pytest
from worlds.shard_world import World

from support.proofs import seeds

SEEDS = seeds(100, 10_000)


@pytest.mark.proof
@pytest.mark.parametrize("block", range(10))
def test_every_shard_is_terminal_exactly_once(block: int) -> None:
    """``SEAMARK_SEED=17`` runs only that seed."""
    for seed in SEEDS[block::10]:
        try:
            World(seed).run()
        except AssertionError as error:
            raise AssertionError(f"seed {seed}: {error}") from error


def test_zombies_were_there_and_were_refused() -> None:
    worlds = [World(seed) for seed in range(60)]
    for world in worlds:
        world.run()
    assert sum(world.zombies_refused for world in worlds) > 0
    assert sum(world.epoch for world in worlds) > len(worlds)
    assert max(world.deepest for world in worlds) == 3
