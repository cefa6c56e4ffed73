"""Gives the samples of a Lightning ``Trainer`` the same order after a fault, and leaves out the batches that are done.

Lightning continues within an epoch only with loaders that have a state, and does not keep the order in which their
samples are shuffled. It also asks for the first batches before it has told the samplers the epoch.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from typing import Any

import torch

from seamark.training.random_numbers import mixed_seed


def set_order(trainer: Any, seed: int) -> bool:
    """Set the order of samples for the present epoch. Returns whether a loader shuffles with a generator."""
    found = False
    for loader in fetcher_of(trainer).combined_loader.flattened:
        for one in _samplers(loader):
            if hasattr(one, "set_epoch"):
                one.set_epoch(trainer.current_epoch)
            generator = getattr(one, "generator", None)
            if isinstance(generator, torch.Generator):
                # Not mixed with the rank: all ranks divide the same order.
                generator.manual_seed(mixed_seed(seed, trainer.current_epoch, 0))
                found = True
    return found


def has_random_order(trainer: Any) -> bool:
    """Whether a sampler takes its order from a generator, its own or the global one."""
    loaders = fetcher_of(trainer).combined_loader.flattened
    return any(one is not loader and hasattr(one, "generator") for loader in loaders for one in _samplers(loader))


def begin_at(trainer: Any, taken: int, states: list[Mapping[str, Any]], before_loading: Callable[[int], None]) -> None:
    """Begin the present epoch again, after so many batches.

    Args:
        trainer: is about to train.
        taken: the batches of this epoch that were trained on.
        states: those of the loaders after these batches; a loader without a state loads the batches again.
        before_loading: called with the number of batches that were taken, except for 0.
    """
    fetcher = fetcher_of(trainer)
    loaders = fetcher.combined_loader.flattened
    left_out = taken
    if left_out and len(states) == len(loaders):
        for loader, state in zip(loaders, states, strict=True):
            loader.load_state_dict(state)
        left_out = 0
    iter(fetcher)
    for number in range(left_out):
        if number:
            before_loading(number)
        next(fetcher)
    if taken:
        fetcher.iterator = _after(lambda: before_loading(taken), fetcher.iterator)
    # The loop adds the batches that were trained on.
    fetcher.fetched = 0


def _after(first: Callable[[], None], batches: Iterator[Any]) -> Iterator[Any]:
    """The batches, after a call just before the first one: Lightning may take random numbers until then."""
    first()
    while (batch := next(batches, None)) is not None:
        yield batch


def trained_batches(trainer: Any) -> tuple[int, int]:
    """The batches that a training has done when it begins: in all epochs, and in the present one.

    Lightning's own count is right in each checkpoint, also if another callback has written it.
    """
    progress = trainer.fit_loop.epoch_loop.batch_progress
    return progress.total.processed, 0 if progress.is_last_batch else progress.current.processed


def is_after_last_batch(trainer: Any) -> bool:
    """Whether a callback has written the checkpoint between the last batch of an epoch and the end of this epoch."""
    loop = trainer.fit_loop.epoch_loop
    return bool(loop.restarted_on_train_batch_end and loop.batch_progress.is_last_batch)


def begin_next_epoch(trainer: Any) -> None:
    """Begin an epoch as any other, although the checkpoint is from the last batch of the one before.

    Lightning would go on as in the middle of an epoch, and not call ``on_train_epoch_start``.
    """
    trainer.fit_loop.reset_restart_stage()
    loop = trainer.fit_loop.epoch_loop
    loop.restarting = False
    # What Lightning does when it restarts: the checkpoint was written before this batch was counted.
    loop._batches_that_stepped += 1


def states_in(checkpoint: Mapping[str, Any]) -> list[Mapping[str, Any]]:
    """The states of the loaders in a checkpoint of Lightning."""
    found: list[Mapping[str, Any]] = checkpoint["loops"]["fit_loop"]["state_dict"].get("combined_loader", [])
    return found


def fetcher_of(trainer: Any) -> Any:
    """The trainer's part that has its loaders. There is another one when it has made the loaders again."""
    return trainer.fit_loop._data_fetcher


def _samplers(loader: Any) -> Iterator[Any]:
    """All samplers of a loader. Lightning wraps those that it does not know."""
    batches = getattr(loader, "batch_sampler", None)
    for one in (loader, getattr(loader, "sampler", None), batches, getattr(batches, "sampler", None)):
        yield one
        yield getattr(getattr(one, "dataset", None), "_sampler", None)
