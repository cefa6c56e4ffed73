"""Seeds each epoch and each batch of a ``fit`` that has no snapshots.

Lightning's checkpoints have no RNG state. With these seeds, a run that continues from one has the same order of samples
and the same dropout masks as a run without a failure. A run keeps its seeds until it ends.
"""

from __future__ import annotations

from typing import Any

from seamark._auto.trainers.lightning.data import generators_of
from seamark._auto.trainers.lightning.loop import trained_batches
from seamark._state.random_numbers import mixed_seed, set_random_numbers

LOADING = 2**40
"""The offset added to a batch's number to derive the seed for loading that batch."""


def seed_epoch(trainer: Any, seed: int, rank: int) -> None:
    """Seeds the order of the samples. Call it before the loaders start the epoch."""
    set_random_numbers(seed, -1 - trainer.current_epoch, rank)
    for generator in generators_of(trainer):
        generator.manual_seed(mixed_seed(seed, trainer.current_epoch, 0))


def seed_loading(trainer: Any, seed: int, rank: int) -> None:
    """Seeds the loading of the next batch, which must not be the first of its epoch."""
    set_random_numbers(seed, LOADING + trained_batches(trainer)[0], rank)


def seed_batch(trainer: Any, seed: int, rank: int) -> None:
    """Seeds the training on the batch that has just been loaded."""
    set_random_numbers(seed, trained_batches(trainer)[0], rank)
