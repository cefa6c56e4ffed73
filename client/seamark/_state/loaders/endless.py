"""Loaders that keep one iterator for all epochs, over a sampler that repeats itself, as those of YOLO and timm do.

Starting a new pass can't reproduce their current epoch. So a snapshot has the position of each such iterator, and a
restore gives the loader a new iterator at that position. That takes the indices of at most two epochs, and loads no
sample. Only if the workers have changed their datasets, the epoch's earlier batches are loaded again.
"""

from __future__ import annotations

import contextlib
import gc
import itertools
import weakref
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any

from torch.utils.data import DataLoader

from seamark._state.encoding import NotCopied, from_bytes, to_bytes
from seamark._state.loaders.batch_digest import digest_of_batch
from seamark._state.loaders.counters import generators_in, numbers_of, set_numbers
from seamark._state.loaders.passes import Pass, kind_of_loader, taking_passes
from seamark._state.loaders.replay import ReplayProgress
from seamark._state.loaders.workers import CHANGES, States, Workers, without_changes
from seamark._state.random_numbers import get_random_numbers, put_back_random_numbers, set_state, state_of
from seamark._torch import data_loader
from seamark._worker.errors.suspects import SUSPECTS

_passes: weakref.WeakSet[EndlessPass] = weakref.WeakSet()


class EndlessPass(Pass):
    """The single pass of a loader that keeps one iterator for all epochs. ``start`` is a position to resume at."""

    can_begin_again = False

    def __init__(self, loader: Any, start: Mapping[str, Any] | None = None) -> None:
        super().__init__(loader, Workers(loader, is_endless=True), None)
        self._period, self._start, self._held = max(len(loader), 1), start, None
        self._epochs: dict[int, bytes] = dict(start["epochs"]) if start else {}
        """The sampler's state at the start of each recent epoch, keyed by the index of the epoch's first batch."""
        self._marks: dict[int, int] = {}
        """By the same keys, the marks of the questions for the workers' whole states."""
        self._last: tuple[Any, int] | None = None
        """The last batch and its digest."""
        _passes.add(self)

    def has_begun(self, iterator: Any) -> None:
        self.seed = data_loader.seed_of(iterator)
        self._go_to_start(iterator)

    def next_indices(self, iterator: Any, original: Callable[[Any], Any]) -> Any:
        self._go_to_start(iterator)
        if not self._issued % self._period:
            sampler = data_loader.index_sampler(self._loader())
            if self._issued in self._epochs:
                _put_back(sampler, self._epochs[self._issued])
            self._epochs = {at: state for at, state in self._epochs.items() if at + self._period >= self.handed}
            self._epochs[self._issued] = _state_of(sampler)
            self._marks = {at: mark for at, mark in self._marks.items() if at in self._epochs}
            if self.workers.count and self._issued:
                self._marks[self._issued] = self.workers.ask(iterator)
        return super().next_indices(iterator, original)

    def next_batch(self, iterator: Any, original: Callable[[Any], Any]) -> Any:
        if (passes := self.owner()) is None and (passes := taking_passes()):
            passes.take_on(self, iterator)
        if passes and self._saved and "batch" in self._saved:
            if not passes.has_skipped:
                passes.offer_stand_in(self.kind, from_bytes(self._saved["batch"]))
            data_loader.take_indices(iterator)
            batch, self.handed = passes.stand_in(self.kind), self.handed + 1
        else:
            batch = super().next_batch(iterator, original)
        if passes and not self.workers.count:
            self._last = batch, digest_of_batch(batch)
        return batch

    def packed(self) -> dict[str, Any]:
        """Returns the pass as plain data, including the fetched but unused batch where possible.

        A dataset that mixes in earlier samples can't produce that batch again.
        """
        if self._last and not self._ahead and digest_of_batch(self._last[0]) == self._last[1]:
            with contextlib.suppress(NotCopied):
                return super().packed() | {"batch": to_bytes(self._last[0])}
        return super().packed()

    def position(self) -> dict[str, Any] | None:
        """Returns the position of the next batch as plain data.

        Returns None before the first batch, or if the loader has dropped this iterator.
        """
        if (loader := self._loader()) is None or not self.handed:
            return None
        names = (name for name, value in vars(loader).items() if data_loader.watcher_of(value) is self)
        if not (attribute := max(names, default="")):
            return None
        generators = self._generators | dict(found for at, found in sorted(self._later.items()) if at < self.handed)
        return {
            "loader": _name_of(loader),
            "attribute": attribute,
            "seed": self.seed,
            "handed": self.handed,
            "epochs": dict(self._epochs),
            "generators": generators,
            "changed workers": self._changed_workers(vars(loader)[attribute]),
        }

    def _changed_workers(self, iterator: Any) -> tuple[int, dict[int, States]] | None:
        """Returns the first batch of this epoch and the workers' whole states before it, if these have changes."""
        first = max((at for at in self._marks if at <= self.handed), default=0)
        if not first:
            return (0, {}) if self.workers.has_drift and 0 in self._epochs else None
        states = self.workers.answers(iterator, self._marks[first])
        return (first, states) if any(CHANGES in each for each in states.values()) else None

    def _go_to_start(self, iterator: Any) -> None:
        if (start := self._start) is None:
            return
        self._start, self._generators = None, without_changes(start["generators"])
        self._offset = self._issued = self.first_real = self.handed = start["handed"]
        epoch = max(at for at in self._epochs if at <= self.handed)
        # A sampler may draw once more when its epoch before ends, so it has to be at the end of one.
        data_loader.pass_over_indices(iterator, min(epoch, self._period), 0)
        _put_back(data_loader.index_sampler(self._loader()), self._epochs[epoch])
        data_loader.pass_over_indices(iterator, self.handed - epoch, self.handed)
        self.workers.tell(iterator, start["generators"])


def positions() -> list[dict[str, Any]]:
    """Returns the positions of all endless iterators, for ``Metadata.endless_passes``."""
    return [position for found in list(_passes) if (position := found.position())]


def restore(saved: Sequence[Mapping[str, Any]]) -> None:
    """Restores endless loaders to their saved positions.

    Call it after restoring the script's variables, because new workers copy the dataset.
    """
    for position in saved:
        alike = [
            each for each in living_loaders() if data_loader.is_endless(each) and _name_of(each) == position["loader"]
        ]
        if len(alike) > 1:
            reason = "several loaders are alike, and all of them get the same position"
            SUSPECTS.add_possible([f"the position of {position['loader']}"], reason)
        for loader in alike:
            present = data_loader.watcher_of(vars(loader).get(position["attribute"]))
            if present is None or (present.seed, present.handed) != (position["seed"], position["handed"]):
                _replace_iterator(loader, position)


def _replace_iterator(loader: Any, position: Mapping[str, Any]) -> None:
    before = _state_of(loader)
    first, states = position.get("changed workers") or (position["handed"], position["generators"])
    found = EndlessPass(loader, {**position, "handed": first, "generators": states})
    iterator = data_loader.replace_iterator(loader, position["attribute"], found, position["seed"])
    found.has_begun(iterator)
    progress = ReplayProgress(lambda: found.name, position["handed"] - first)
    for taken, _ in enumerate(itertools.islice(iterator, position["handed"] - first), 1):
        progress.after(taken)
    _put_back(loader, before)


def living_loaders() -> Iterator[Any]:
    """All DataLoaders of the process."""
    # Not isinstance, which would run the code of lazy proxies.
    return (found for found in gc.get_objects() if issubclass(type(found), DataLoader) and "collate_fn" in vars(found))


def _name_of(loader: Any) -> str:
    return f"{kind_of_loader(loader)} {type(loader.sampler).__name__} {loader.drop_last}"


def _state_of(thing: object) -> bytes:
    generators = {path: state_of(generator) for path, generator in generators_in(thing).items()}
    return to_bytes((numbers_of(thing), generators, get_random_numbers()))


def _put_back(thing: object, state: bytes) -> None:
    numbers, generators, random_numbers = from_bytes(state)
    set_numbers(thing, numbers)
    for path, generator in generators_in(thing).items():
        set_state(generator, generators.get(path, state_of(generator)))
    put_back_random_numbers(random_numbers)
