"""The batches of a rank, epoch after epoch, and its position in them."""

from __future__ import annotations

import logging
from collections.abc import Iterable, Iterator
from contextlib import AbstractContextManager, nullcontext
from typing import Any, Generic, NamedTuple, TypeVar

import torch
from torch.utils.data import IterableDataset

from seamark.live.random_numbers import mixed_seed, own_random_numbers

log = logging.getLogger("seamark.live")

Batch = TypeVar("Batch")


class Position(NamedTuple):
    """Where the next batch of a loader begins.

    Attributes:
        epoch: counted from 0.
        taken: the batches that were taken in this epoch.
        total: the batches that were taken in all epochs.
        loader: the loader's own state, if it has one.
        generator: the first seed of the loader's random number generator, if it has one.
    """

    epoch: int = 0
    taken: int = 0
    total: int = 0
    loader: Any = None
    generator: int | None = None


class Batches(Generic[Batch]):
    """The batches of a loader, epoch after epoch. Made by `Live.data`.

    Args:
        loader: a DataLoader, or any other iterable. One with ``state_dict`` continues at once; of others, this rank
            loads the batches of the epoch again and leaves them out.
        position: where to begin.
        seed: with the rank, it decides the random numbers that the loader draws for each batch; None leaves them alone.
        rank: this rank.
    """

    def __init__(self, loader: Iterable[Batch], position: Position, seed: int | None, rank: int) -> None:
        self._loader = loader
        self._seed = seed
        self._rank = rank
        self._generator = _generator_of(loader)
        if self._generator is not None and position.generator is None:
            position = position._replace(generator=self._generator.initial_seed() % 2**63)
        self._position = position
        """Where the next batch begins. Its ``loader`` is the state that this loader began with."""
        self._batches: Iterator[Batch] | None = None
        if position.loader is not None:
            loader.load_state_dict(position.loader)  # type: ignore[attr-defined]
            return
        self._start_persistent_workers()
        if position.taken:
            self._position = position._replace(taken=0, total=position.total - position.taken)
            self.skip(position.taken)

    @property
    def epoch(self) -> int:
        """The epoch of the last batch, counted from 0."""
        return self._position.epoch

    def __iter__(self) -> Batches[Batch]:
        return self

    def __next__(self) -> Batch:
        try:
            batch = self._begin_epoch() if self._batches is None else self._take(self._batches)
        except StopIteration:
            if not self._position.taken:
                raise ValueError(f"{self._loader!r} gives no batches") from None
            self._position = self._position._replace(epoch=self._position.epoch + 1, taken=0)
            self._batches = None
            return next(self)
        self._position = self._position._replace(taken=self._position.taken + 1, total=self._position.total + 1)
        return batch

    def skip(self, count: int) -> None:
        """Leaves out so many batches."""
        for _ in range(count):
            next(self)

    def position(self) -> Position:
        """Where the next batch begins."""
        if self._batches is None or not _has_state(self._loader):
            return self._position
        return self._position._replace(loader=self._loader.state_dict())  # type: ignore[attr-defined]

    def _begin_epoch(self) -> Batch:
        epoch = self._position.epoch
        parts = [getattr(self._loader, name, None) for name in ("dataset", "sampler", "batch_sampler")]
        for one in (self._loader, *parts, getattr(parts[-1], "sampler", None)):
            set_epoch = getattr(one, "set_epoch", None)
            if set_epoch is not None:
                set_epoch(epoch)
        with self._random_numbers(0):
            if self._seed is not None and self._generator is not None:
                # Not mixed with the rank: some samplers need the same order on all ranks.
                self._generator.manual_seed(mixed_seed(self._position.generator or 0, epoch, 0))
            self._batches = iter(self._loader)
            if not self._position.taken:
                # A sampler without a generator takes its seed with the first batch.
                return next(self._batches)
        return self._take(self._batches)

    def _take(self, batches: Iterator[Batch]) -> Batch:
        with self._random_numbers(self._position.taken):
            return next(batches)

    def _random_numbers(self, batch: int) -> AbstractContextManager[None]:
        """Those of a batch of this epoch. They are not the step's, because a batch may be loaded again to skip it."""
        if self._seed is None:
            return nullcontext()
        # Steps have positive numbers.
        epoch = mixed_seed(self._seed, -1 - self._position.epoch, self._rank)
        return own_random_numbers(mixed_seed(epoch, batch, 0) if batch else epoch)

    def _start_persistent_workers(self) -> None:
        """Their start draws a random number. In the epoch of a restart, that would change how the sampler shuffles."""
        if not getattr(self._loader, "persistent_workers", False):
            return
        dataset = getattr(self._loader, "dataset", None)
        if not isinstance(dataset, IterableDataset):
            with self._random_numbers(-1):
                iter(self._loader)
        elif not hasattr(dataset, "state_dict") and not self._position.total:
            log.warning(
                "if %s shuffles, a fault changes its order, because persistent workers keep their random numbers: "
                "set persistent_workers=False",
                type(dataset).__name__,
            )


def _has_state(loader: object) -> bool:
    # The loaders of Accelerate always have the method, but it works only with this option.
    return hasattr(loader, "state_dict") and bool(getattr(loader, "use_stateful_dataloader", True))


def _generator_of(loader: object) -> torch.Generator | None:
    """The generator that shuffles an epoch. In a loader of Accelerate it belongs to a sampler further inside."""
    found = [getattr(one, "generator", None) for one in (loader, getattr(loader, "sampler", None))]
    found.append(getattr(loader, "synchronized_generator", None))
    return next((one for one in found if isinstance(one, torch.Generator)), None)
