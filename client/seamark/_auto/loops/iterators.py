"""The iterators from which a script takes its batches by ``next()``, and their positions."""

from __future__ import annotations

import builtins
import contextlib
import functools
import gc
import sys
import weakref
from collections.abc import Callable, Iterator, MappingView
from typing import Any

from torch.utils.data import DataLoader

from seamark._auto.loops.container_iterators import ITERATORS, is_container, source_and_position
from seamark._state.loaders.batches import Epoch
from seamark._state.loaders.passes import Passes, taking_passes
from seamark._state.schema import Position
from seamark._state.variables.baseline import MISSING
from seamark._state.variables.kinds import SCALARS, Kind, attributes_of, kind_of, restarts_at_iter
from seamark._torch.data_loader import is_endless, persistent_iterator
from seamark._torch.group import own_rank
from seamark._worker.activity.steps import STEPS

MOST_ITERATORS = 64
"""The maximum number of iterators tracked at once. ``Variables`` warns about any others."""
BUSY = 64
"""The number of items per step beyond which an iterator's items are only counted."""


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


class _Followed:
    """A tracked iterator and its position. ``source`` is the iterable that it was created from, or None.

    ``restarts`` is for a pass that begins with ``iter()`` of the iterator itself. Its position has the epoch 1.
    """

    def __init__(self, source: Any, followed: dict[int, _Followed], *, restarts: bool = False) -> None:
        self._source: Callable[[], Any] = lambda: source
        self._followed, self._restarts = followed, restarts
        self.items = _Items(self, int(restarts), own_rank(), "next()")
        self.iterator: _Weak | None = None
        self.held: Any = None
        """A strong reference to the iterator, kept until it is handed to the script."""
        self.step, self.in_step, self.is_exhausted = 0, 0, False

    @property
    def source(self) -> Any:
        return self._source()

    def position(self) -> Position:
        """Returns the iterator's position.

        The item digests of an exhausted iterator are dropped, because it only has to reach its end again on resume.
        So are those of an epoch of an endless loader, whose one pass is saved and restored separately.
        """
        found = self.items.position()
        if self.is_exhausted or (issubclass(type(self.source), DataLoader) and is_endless(self.source)):
            return found._replace(digests={}, passes=found.passes and (found.passes[0], {}))
        return found

    def __iter__(self) -> Iterator[Any]:
        if (source := self.source) is not None:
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
        return issubclass(type(self.source), DataLoader)

    @property
    def value(self) -> Any:
        return self.iterator and self.iterator.get()


def _loader_or_copy(loader: weakref.ref[Any], kind: type, attributes: dict[str, Any]) -> Any:
    """Returns a DataLoader, or an equal one if the script has dropped it and kept only its iterator."""
    if (found := loader()) is None:
        found = object.__new__(kind)
        attributes_of(found).update(attributes)
    return found


class ScriptIterators:
    """Tracks the iterators that the script uses in this process. Implements ``Iterators`` for ``Variables``."""

    def __init__(self) -> None:
        self._followed: dict[int, _Followed] = {}
        self._of_containers: set[int] = set()
        """The ids of the iterators that ``iter`` has made of built-in containers. Some may have been freed since."""

    def call(self, function: Callable[..., Any], *arguments: Any) -> Any:
        """Calls ``iter`` or ``next`` for the script, and tracks the iterator's position."""
        first, *others = arguments
        followed = self._followed.get(id(first))
        if followed is None and id(first) in self._of_containers and type(first) in ITERATORS:
            return function(*arguments)
        # What an iterable does to give a batch is a part of that iterable's position.
        if taking_passes() is not None or type(first) in SCALARS or not (followed or self._has_room()):
            return function(*arguments)
        if function is builtins.iter and not others and is_container(first):
            self._of_containers.add(id(iterator := iter(first)))
            return iterator
        if function is builtins.iter and not others and restarts_at_iter(first):
            self._follow(first, restarts=True).items.iterator()
            return first
        if function is builtins.iter and not others and not isinstance(first, Iterator):
            self._drop_unused()
            made = _Followed(first, self._followed)
            made.items.iterator()
            iterator, made.held = made.held, None
            if kind_of(iterator) is not Kind.ITERATOR:
                self._followed.pop(id(iterator)).close()
            return iterator
        if (
            function is not builtins.next
            or len(others) > 1
            or (followed is None and kind_of(first) is not Kind.ITERATOR)
        ):
            return function(*arguments)
        followed = followed or self._follow(first)
        followed.in_step = 1 + followed.in_step * (followed.step == STEPS.ended)
        followed.step, followed.is_exhausted = STEPS.ended, False
        try:
            if followed.in_step <= BUSY or followed.items.has_data_loader:
                return next(followed.items)
            item = next(first)
        except StopIteration:
            followed.is_exhausted = True
            if others:
                return others[0]
            raise
        followed.items.count(followed.items.taken + 1)
        return item

    def _follow(self, iterator: Any, *, restarts: bool = False) -> _Followed:
        followed = _Followed(None, self._followed, restarts=restarts)
        followed.take_on(iterator)
        followed.held = None
        return followed

    def _has_room(self) -> bool:
        if len(self._followed) >= MOST_ITERATORS:
            self._drop_unused()
        return len(self._followed) < MOST_ITERATORS

    def _drop_unused(self) -> None:
        """Stops tracking unreferenced iterators that don't support weak references, such as ``enumerate``."""
        for key, followed in list(self._followed.items()):
            is_held = followed.iterator and not isinstance(followed.iterator.get, weakref.ref)
            # The closure and the argument refer to it too.
            if is_held and sys.getrefcount(followed.value) <= 2:
                self._followed.pop(key).close()

    def ids(self) -> set[int]:
        """Returns the ids of the iterators that may have a position. See ``Iterators``."""
        self._drop_unused()
        return self._followed.keys() | self._of_containers

    def position_of(self, iterator: Any) -> tuple[Any, Any] | None:
        """Returns the source and the position of a tracked iterator. See ``Iterators``."""
        if followed := self._followed.get(id(iterator)):
            return followed.source, tuple(followed.position())
        found = source_and_position(iterator) if id(iterator) in self._of_containers else None
        return found and (found[0], tuple(found[1]))

    def go_to(self, present: Any, source: Any, position: Any) -> Any:
        """Returns an iterator fast-forwarded to ``position``, or ``MISSING`` if there is none. See ``Iterators``."""
        followed, saved = self._followed.get(id(present)), Position(*position)
        if source is MISSING or source is None:
            source = (self.position_of(present) or [None])[0]
        if source is not None:
            followed = _Followed(source, self._followed)
        elif present is MISSING or not isinstance(present, Iterator):
            return MISSING
        elif restarts_at_iter(present) and saved.epoch:
            followed = self._follow(present, restarts=True)
        followed = followed or self._follow(present)
        followed.items.go_before_last(saved, bool)
        followed.is_exhausted = saved.taken > 0 and not saved.digests
        followed.items.iterator()
        iterator, followed.held = followed.value, None
        if is_container(source):
            self._followed.pop(id(iterator)).close()
            self._of_containers.add(id(iterator))
        return iterator
