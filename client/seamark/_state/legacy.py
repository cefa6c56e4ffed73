"""Reads stored forms that only earlier releases write."""

from __future__ import annotations

from seamark._state.loaders.batches import Position


def upgraded_position(position: Position, saved_ranks: int, division: tuple[int, int, bool]) -> Position:
    """Release 0.2.0 saved one state of the loader, and no division. That is estimated from the present one."""
    if position.division:
        return position
    ranks, samples, _ = division
    before = tuple(division) if saved_ranks == ranks else (saved_ranks, samples * saved_ranks // ranks, False)
    states = {} if position.loader is None else {position.taken: position.loader}
    return position._replace(loader=None, states=states, division=before)
