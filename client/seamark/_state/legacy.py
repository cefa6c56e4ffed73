"""Reads stored forms that only earlier releases write."""

from __future__ import annotations

from seamark._state.schema import Position


def with_states(position: Position) -> Position:
    """Upgrades a position from release 0.2.0, which saved only a single loader state."""
    if position.loader is None:
        return position
    return position._replace(loader=None, states={position.taken: position.loader})


def with_draws(position: Position) -> Position:
    """Upgrades the RNG states in a position from release 0.3.0.

    That release saved the RNG state before the last two batches, and only if the last batch was still unused.
    """
    if not (last := position.before_last):
        return position
    draws = {position.taken - 1: last.get("previous", {}), position.taken: last}
    return position._replace(before_last=None, draws=draws, is_last_unused=True)


def with_division(position: Position, saved_ranks: int, division: tuple[int, int, bool]) -> Position:
    """Estimates the missing data sharding of a position from the current sharding.

    Release 0.2.0 saved only the number of ranks.
    """
    if position.division:
        return position
    ranks, samples, _ = division
    before = tuple(division) if saved_ranks == ranks else (saved_ranks, samples * saved_ranks // ranks, False)
    return position._replace(division=before)
