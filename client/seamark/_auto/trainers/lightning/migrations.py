"""Continues from the checkpoints of ``fit`` up to release 0.7.0, which derived the order of the samples from a seed."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from seamark._auto.trainers.lightning.data import generators_of
from seamark._state.random_numbers import mixed_seed, set_random_numbers


def seed_of_order(notes: Mapping[str, Any]) -> int | None:
    """Returns the seed of a run whose checkpoint has these ``notes``, or None if its order depends on no such seed."""
    if "has_ended" in notes:
        return None
    # Release 0.2.0 stored no seed, and its default was 0.
    return int(notes.get("seed", 0))


def restore_order(trainer: Any, seed: int, rank: int) -> None:
    """Seeds the RNGs as at the start of the interrupted epoch, so that its remaining samples are the same."""
    set_random_numbers(seed, -1 - trainer.current_epoch, rank)
    for generator in generators_of(trainer):
        generator.manual_seed(mixed_seed(seed, trainer.current_epoch, 0))
