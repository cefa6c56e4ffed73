"""Counts the items of one iterator of the script, and fast-forwards it."""

from __future__ import annotations

import contextlib
import functools
import gc
import weakref
from collections.abc import Callable, Iterator, MappingView
from typing import Any, cast

from torch.utils.data import DataLoader

from seamark._state.encoding import pack
from seamark._state.loaders.batches import Epoch
from seamark._state.loaders.passes import Pass, Passes, taking_passes
from seamark._state.loaders.process_loaders import keep_workers
from seamark._state.schema import Position
from seamark._state.variables.kinds import attributes_of
from seamark._torch.data_loader import is_endless, persistent_iterator, watcher_of
from seamark._torch.group import own_rank


class _Weak:
    """A weak proxy for an iterator, so that its workers shut down when the script drops it."""

    def __init__(self, iterator: Any, when_freed: Callable[[Any], object]) -> None:
        self.get: Callable[[], Any] = lambda: iterator
        with contextlib.suppress(TypeError):
            self.get = weakref.ref(iterator, when_freed)

    def __iter__(self) -> _Weak:
        return self

    def __next__(self) -> Any:
        return next(self.get())


class _Items(Epoch[Any]):
    def _new_passes(self) -> Passes:
        return Passes(is_in_snapshots=False)

    @property
    def _stateful_loader(self) -> object:
        return cast(FollowedIterator, self._loader).source

    def _repeat_counters(self) -> None:
        """Does nothing: the loader is a `FollowedIterator`, whose attributes describe only this process."""

    def is_at(self, position: Position) -> bool:
        """Whether the last item is that of ``position``, as far as their numbers and digests show."""
        digest = position.digests.get(position.taken)
        return self.taken == position.taken and digest in (None, self._position.digests.get(self.taken))

    def keep_workers(self) -> None:
        """Notes that the persistent workers of the running passes are at the restored position."""
        for found in self._passes:
            keep_workers(found.loader)

    def successors(self) -> list[Pass]:
        """See `Passes.successors`."""
        return self._passes.successors()

    def has_counted(self, found: Pass) -> bool:
        """Whether these items are all the batches of ``found`` since the first of them."""
        return self._passes.has_only(found) and found.handed == found.handed_before + self.taken and not found.has_ended


class FollowedIterator:
    """A tracked iterator and its position. ``source`` is the iterable that it was created from, or None.

    ``restarts`` is for a pass that begins with ``iter()`` of the iterator itself. Its position has the epoch 1.
    """

    def __init__(self, source: Any, followed: dict[int, FollowedIterator], *, restarts: bool = False) -> None:
        self._source: Callable[[], Any] = lambda: source
        self._followed, self._restarts = followed, restarts
        self.items = _Items(self, int(restarts), own_rank(), "next()")
        self._is_running = False
        """Whether `items` goes on with the present iterator, instead of making one from the source."""
        self.iterator: _Weak | None = None
        self.held: Any = None
        """A strong reference to the iterator, kept until it is handed to the script."""
        self.step, self.in_step, self.is_exhausted = 0, 0, False
        self.call: functools.partial[Any] | None = None
        """The call that has made the iterator, if that is a generator which had not started when it was first seen."""
        self.inner: list[weakref.ref[Any]] = []
        """The generators inside of the iterator that had yielded items before it was first seen."""
        self.is_miscounted = False
        """Whether another iterable has taken items that `items` lacks."""

    @property
    def source(self) -> Any:
        return self._source()

    def position(self) -> Position:
        """Returns the iterator's position.

        The item digests of an exhausted iterator are dropped, because it only has to reach its end again on resume.
        So are those of an epoch of an endless loader, whose one pass is saved and restored separately.
        """
        found = self.items.position()
        try:
            pack(found.states)
        except (TypeError, ValueError):  # the state of a loader may have any objects
            found = found._replace(states={})
        if self.is_exhausted or (issubclass(type(self.source), DataLoader) and is_endless(self.source)):
            return found._replace(digests={}, passes=found.passes and (found.passes[0], {}))
        return found

    def count_anew(self) -> None:
        """Forgets the items so far, and keeps the iterator."""
        self.items.close()
        self.items = _Items(self, 0, own_rank(), "next()")
        self._is_running, self.is_exhausted = True, False

    @property
    def use_stateful_dataloader(self) -> bool:
        """Whether `state_dict` works, by the name that Accelerate has for this."""
        return self._stateful() is not None

    def state_dict(self) -> Any:
        with contextlib.suppress(Exception):  # without a state, the items are loaded again
            return self._stateful().state_dict()
        return None

    def load_state_dict(self, state: Any) -> None:
        self._stateful().load_state_dict(state)

    def _stateful(self) -> Any:
        """Returns the loader or the iterator that can save this position itself, if there is one."""
        if is_stateful_loader(self.source):
            return self.source
        kind = type(self.value)
        return self.value if hasattr(kind, "state_dict") and hasattr(kind, "load_state_dict") else None

    def __iter__(self) -> Iterator[Any]:
        if (source := self.source) is not None and not self._is_running:
            self.take_on(iterator := iter(source))
            if issubclass(type(source), DataLoader) and persistent_iterator(source) is iterator:
                # Through its loader, this entry would keep the iterator and its workers alive for good.
                settings = {name: None if value is iterator else value for name, value in vars(source).items()}
                self._source = functools.partial(_loader_or_copy, weakref.ref(source), type(source), settings)
            elif type(source).__weakrefoffset__ and any(each is source for each in gc.get_referents(iterator)):
                # The iterator keeps its source alive until it is exhausted, and no longer.
                self._source = weakref.ref(source, self._note_released_source)
            elif isinstance(source, MappingView) and not type(source).__weakrefoffset__:
                # The view of an OrderedDict would keep that alive, and no snapshot can contain it.
                self._source = lambda: None
        elif self._restarts:
            iter(self.value)
        if found := watcher_of(self.value):
            found = found.join_taker(self.value)
            if found.owner() is taking_passes():
                found.catch_up(self.value)
        assert self.iterator is not None
        return self.iterator

    def take_on(self, iterator: Any) -> None:
        key = id(iterator)

        def forget(reference: object) -> None:
            entry = self._followed.pop(key, None)
            # After a second try to fast-forward, the entry has another iterator.
            if entry and entry.iterator and entry.iterator.get is reference:
                entry.close()

        self.iterator = _Weak(iterator, forget)
        self.held, self._followed[key] = iterator, self

    def _note_released_source(self, _: object) -> None:
        self._source, self.is_exhausted = tuple, True

    def close(self) -> None:
        """Releases the source and the iterator. This entry is in a reference cycle, and so is freed much later."""
        self._source, self.iterator = lambda: None, None
        self.items.close()

    @property
    def can_begin_again(self) -> bool:
        # A wrapper may communicate when it begins, and the other ranks would not know of a second try.
        is_of_loader = issubclass(type(self.source), DataLoader) or watcher_of(self.value) is not None
        return is_of_loader or self.use_stateful_dataloader

    @property
    def value(self) -> Any:
        return self.iterator and self.iterator.get()


def is_stateful_loader(source: Any) -> bool:
    is_loader = issubclass(type(source), DataLoader) and hasattr(source, "load_state_dict")
    return is_loader and bool(getattr(source, "use_stateful_dataloader", True))


def _loader_or_copy(loader: weakref.ref[Any], kind: type, attributes: dict[str, Any]) -> Any:
    """Returns a DataLoader, or an equal one if the script has dropped it and kept only its iterator."""
    if (found := loader()) is None:
        found = object.__new__(kind)
        attributes_of(found).update(attributes)
    return found
