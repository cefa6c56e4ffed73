"""Restores the sample order of a Lightning ``Trainer`` after a failure, and skips the completed batches.

Lightning resumes mid-epoch only with stateful loaders, and does not preserve the shuffle order. It also fetches the
first batches before it sets the epoch on the samplers.

`Loaders` reproduces the order that the script has without Seamark.
"""

from __future__ import annotations

import contextlib
import functools
from collections.abc import Callable, Iterator, Mapping
from typing import Any

import torch

from seamark._auto.trainers.lightning.loop import (
    combined_loader_of,
    fetcher_of,
    fetches_indices,
    iterator_inside,
    length_of_epoch,
    loops_with_loaders,
    make_loaders,
    package_of,
    sampler_inside,
)
from seamark._base.patching import replaced, wrapped
from seamark._state.loaders import resting
from seamark._state.loaders.wrappers import PassingOn
from seamark._state.random_numbers import get_random_numbers, put_back_random_numbers
from seamark._torch.data_loader import persistent_iterator


class Loaders:
    """Records how a trainer created its loaders and started the current epoch, and replays both on resume."""

    def __init__(self, trainer: Any) -> None:
        self._trainer, self._loops = trainer, loops_with_loaders(trainer)
        self._made: dict[str, tuple[int, dict[str, Any]]] = {}
        """For each loop, the epoch in which it created its loaders, and the RNG state at that time."""
        self._begun: dict[str, Any] = {}
        """The RNG and sampler states that determined the current epoch's sample order and worker seeds."""

    @contextlib.contextmanager
    def watched(self) -> Iterator[None]:
        """Records the creation of loaders and the start of each epoch while the context is active."""
        kind = package_of(self._trainer).utilities.CombinedLoader
        original = kind.__iter__

        def begin(combined: Any) -> Any:
            if combined is combined_loader_of(self._loops["training"]):
                self._note_begin()
            return original(combined)

        with contextlib.ExitStack() as stack:
            stack.enter_context(replaced(kind, __iter__=begin))
            for name, loop in self._loops.items():
                stack.enter_context(wrapped(loop, setup_data=functools.partial(self._make, name)))
            yield

    def packed(self, *, has_ended: bool) -> dict[str, Any]:
        """Returns the recorded loader history and the loaders' generator states, as tensors and plain data."""
        # The position in a running epoch has the state of the training loaders.
        names = [name for name in self._loops if has_ended or name != "training"]
        return {
            "resting": resting.states_of(self._by_name(*names)),
            "made": dict(self._made),
            "has_workers": None,
            "begun": self._begun,
            "generators": [generator.get_state() for generator in self._generators(*self._loops)],
        }

    def make_again(self, saved: Mapping[str, Any]) -> None:
        """Recreates the loaders that the trainer had at the snapshot, if they were created in a different epoch."""
        for name, (epoch, random_numbers) in saved["made"].items():
            if self._made.get(name, (None,))[0] != epoch:
                put_back_random_numbers(random_numbers)
                make_loaders(self._trainer, self._loops[name], epoch)
        # This is None if the state has the workers themselves. Otherwise it tells which loaders had started theirs.
        for loader, had_workers in zip(self._of("validation"), saved["has_workers"] or (), strict=False):
            if had_workers and persistent_iterator(loader) is None:
                # Only their start draws a random number.
                iter(loader)

    def of_epoch(self, saved: Mapping[str, Any] | None) -> EpochLoader:
        """Returns a loader for the epoch that Lightning has started.

        If ``saved`` is given, iterating over the loader restarts the epoch in its original order.
        """
        return EpochLoader(self._trainer, lambda: self._begin_again(saved["begun"]) if saved else None)

    def load_generators(self, saved: Mapping[str, Any]) -> None:
        """Restores the loaders' generators, and what the samplers of resting loaders keep from pass to pass.

        Call it after fast-forwarding to the saved position, because validation may have drawn from the generator that
        shuffles the training data.
        """
        for generator, state in zip(self._generators(*self._loops), saved["generators"], strict=False):
            generator.set_state(state)
        resting.put_back_states(self._by_name(*self._loops), saved["resting"])

    def _by_name(self, *names: str) -> dict[str, Any]:
        return {f"{name} {number}": loader for name in names for number, loader in enumerate(self._of(name))}

    def _make(self, name: str, setup_data: Callable[[], None]) -> None:
        before, random_numbers = combined_loader_of(self._loops[name]), get_random_numbers()
        setup_data()
        if combined_loader_of(self._loops[name]) is not before:
            self._made[name] = self._trainer.current_epoch, random_numbers

    def _note_begin(self) -> None:
        self._begun = {
            "random_numbers": get_random_numbers(),
            "generators": [generator.get_state() for generator in self._generators("training")],
            "epochs": [sampler.epoch for sampler in self._samplers_with_epoch()],
            "has_workers": any(persistent_iterator(loader) is not None for loader in self._of("training")),
        }

    def _begin_again(self, begun: Mapping[str, Any]) -> None:
        fetcher, samplers = fetcher_of(self._trainer), self._samplers_with_epoch()
        random_numbers, epochs = get_random_numbers(), [sampler.epoch for sampler in samplers]
        if not begun["has_workers"]:
            combined_loader_of(self._loops["training"]).reset()
        put_back_random_numbers(begun["random_numbers"])
        for generator, state in zip(self._generators("training"), begun["generators"], strict=False):
            generator.set_state(state)
        _set_epochs(samplers, begun["epochs"])
        iter(fetcher)
        _set_epochs(samplers, epochs)
        put_back_random_numbers(random_numbers)

    def _of(self, name: str) -> list[Any]:
        combined = combined_loader_of(self._loops[name])
        return [] if combined is None else list(combined.flattened)

    def _generators(self, *names: str) -> list[torch.Generator]:
        return _generators([loader for name in names for loader in self._of(name)])

    def _samplers_with_epoch(self) -> list[Any]:
        parts = (part for loader in self._of("training") for part in _samplers(loader))
        return [part for part in parts if hasattr(part, "set_epoch") and type(getattr(part, "epoch", None)) is int]


def _set_epochs(samplers: list[Any], epochs: list[int]) -> None:
    for sampler, epoch in zip(samplers, epochs, strict=False):
        if sampler.epoch != epoch:
            sampler.set_epoch(epoch)


class EpochLoader(PassingOn):
    """Presents Lightning's data fetcher as a single data loader.

    Attributes:
        stands_for: the script's loader; None if there are several.
    """

    can_begin_again = True

    def __init__(self, trainer: Any, begin: Callable[[], None]) -> None:
        self._fetcher = fetcher_of(trainer)
        self._combined = combined_loader_of(trainer.fit_loop)
        self._has_length = length_of_epoch(trainer) is not None
        self._has_indices = fetches_indices(package_of(trainer))
        self._begin = begin
        first, *others = self._combined.flattened
        self.stands_for = None if others else first

    def __getattr__(self, name: str) -> Any:
        # Without a length, the fetcher loads one batch ahead, so the loader's state is not that of the position.
        has_state = name in ("state_dict", "load_state_dict") and self._has_length
        if has_state or name in ("dataset", "batch_sampler", "batch_size", "num_workers", "persistent_workers"):
            return getattr(self.stands_for, name)
        raise AttributeError(name)

    def __len__(self) -> int:
        return len(self._combined)

    def __iter__(self) -> EpochLoader:
        self._begin()
        return self

    def __next__(self) -> Any:
        fetched = next(self._fetcher)
        return fetched[0] if self._has_indices else fetched

    def inner_iterator(self) -> object | None:
        """See `PassingOn`. Without a length, the fetcher loads one batch ahead."""
        is_direct = self.stands_for is not None and self._has_length
        return iterator_inside(self._combined) if is_direct else None


def generators_of(trainer: Any) -> list[torch.Generator]:
    """Returns the generators of the training loaders and their samplers."""
    return _generators(combined_loader_of(trainer.fit_loop).flattened)


def _generators(loaders: list[Any]) -> list[torch.Generator]:
    parts = (part for loader in loaders for part in _samplers(loader))
    return [part.generator for part in parts if isinstance(getattr(part, "generator", None), torch.Generator)]


def _samplers(loader: Any) -> Iterator[Any]:
    """Yields a loader and all its samplers, including custom samplers that Lightning has wrapped."""
    batches = getattr(loader, "batch_sampler", None)
    for part in (loader, getattr(loader, "sampler", None), batches, getattr(batches, "sampler", None)):
        yield part
        yield sampler_inside(part)
