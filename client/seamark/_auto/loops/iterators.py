"""The iterators that a script keeps in its variables, and their positions.

An iterator is saved as how it began and how many items it has yielded. A DataLoader's iterator knows both, whatever
code makes and advances it. For any other one, the script's calls of ``iter()`` and ``next()`` are counted, and
the items that its loops take (``lent``).
"""

from __future__ import annotations

import builtins
import contextlib
import functools
import inspect
import sys
import weakref
from collections.abc import Callable, Iterator
from types import GeneratorType
from typing import Any

from torch.utils.data import DataLoader

from seamark._auto.loops.container_iterators import ITERATORS, is_container, source_and_position
from seamark._auto.loops.followed import FollowedIterator, is_stateful_loader
from seamark._auto.loops.generator_calls import arguments_of, call_of, is_same_function
from seamark._auto.loops.lent import note_rewrapped, started_generators_in
from seamark._state.census.iterators import Taker, iterator_in
from seamark._state.loaders import replay
from seamark._state.loaders.passes import REMEMBERED, Pass, Passes, taking_passes
from seamark._state.loaders.process_loaders import keep_workers
from seamark._state.schema import Position
from seamark._state.variables.baseline import MISSING
from seamark._state.variables.kinds import SCALARS, Kind, kind_of, restarts_at_iter
from seamark._torch.data_loader import exhaust, watcher_of
from seamark._worker.activity.steps import STEPS

IsOld = Callable[[Any], object]

MOST_ITERATORS = 64
"""The maximum number of iterators tracked at once. The census finds any others."""
BUSY = 64
"""The number of items per step beyond which an iterator's items are only counted."""
QUICK_BYTES = 1 << 20
"""The size of a pass's beginning above which only whole snapshots have its position."""
CLOSED = -1
"""The epoch in the position of a generator of the setup that is closed instead of fast-forwarded. It is stored."""


class ScriptIterators:
    """Tracks the iterators that the script uses in this process. Implements ``Iterators`` and ``Counter``."""

    def __init__(self) -> None:
        self._followed: dict[int, FollowedIterator] = {}
        self._of_containers: set[int] = set()
        """The ids of the iterators that ``iter`` has made of built-in containers. Some may have been freed since."""
        self._first_takers = weakref.WeakKeyDictionary[Any, weakref.ref[Passes]]()
        """For each generator inside of another iterable, the passes of the first one that has taken an item."""
        self._is_at_top = False

    @contextlib.contextmanager
    def at_top(self) -> Iterator[None]:
        """Context manager for saving the start of an epoch, whose iterators no code that runs again has made."""
        self._is_at_top = True
        try:
            yield
        finally:
            self._is_at_top = False

    def call(self, function: Callable[..., Any], *arguments: Any) -> Any:
        """Calls ``iter``, ``next`` or a bound ``__next__`` for the script, and tracks the iterator's position."""
        if not arguments:
            iterator = iterator_in(function)
            return function() if iterator is None else self.call(builtins.next, iterator)
        first, *others = arguments
        followed = self._followed.get(id(first))
        if followed is None and id(first) in self._of_containers and type(first) in ITERATORS:
            return function(*arguments)
        # What an iterable does to give a batch is a part of that iterable's position.
        if (taker := taking_passes()) is not None:
            if followed and function is builtins.next and followed.items.taken:
                followed.is_miscounted = True
            elif type(first) is GeneratorType and first not in self._first_takers:
                self._first_takers[first] = weakref.ref(taker)
            return function(*arguments)
        if type(first) in SCALARS or not (followed or self._has_room()):
            return function(*arguments)
        if function is builtins.iter and not others and is_container(first):
            self._of_containers.add(id(iterator := iter(first)))
            return iterator
        if function is builtins.iter and not others and restarts_at_iter(first):
            self._follow(first, restarts=True).items.iterator()
            return first
        if function is builtins.iter and not others and not isinstance(first, Iterator):
            self._drop_unused()
            made = FollowedIterator(first, self._followed)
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

    def to_lend(self, iterator: Any, *, is_old: bool) -> FollowedIterator | None:
        """Returns the entry of an iterator whose items a loop is about to take, if that iterator outlives the loop."""
        followed = self._followed.get(id(iterator))
        if followed and (is_old or followed.items.taken):
            return followed
        return self._follow(iterator) if is_old and self._has_room() else None

    def call_in_setup(self, function: Callable[..., Any], *arguments: Any) -> Any:
        """Like `call`, outside of all loops. A restart repeats that code, so only a stateful loader is noted."""
        result = function(*arguments)
        if function is builtins.iter and is_stateful_loader(arguments[0]) and self._has_room():
            followed = FollowedIterator(arguments[0], self._followed)
            followed.take_on(result)
            followed.held = None
            followed.count_anew()
        return result

    def _follow(self, iterator: Any, *, restarts: bool = False) -> FollowedIterator:
        followed = FollowedIterator(None, self._followed, restarts=restarts)
        followed.take_on(iterator)
        followed.held, followed.call = None, call_of(iterator)
        followed.inner = list(map(weakref.ref, started_generators_in(iterator)))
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

    def position_of(self, iterator: Any, is_old: IsOld) -> tuple[Any, Any] | None:
        """Returns the source and the position of a tracked iterator. See ``Iterators``."""
        followed = self._followed.get(id(iterator))
        if found := watcher_of(iterator):
            if found.is_in_snapshots:
                return None
            source = self._source_of_pass(iterator, found, is_old)
            if followed and followed.items.has_counted(found):
                return source, tuple(followed.position())
            if followed:
                followed.count_anew()
            return source, tuple(_position_of_pass(found))
        if followed:
            _check_count(followed, is_old)
            if replaced := _position_of_replaced(followed, is_old):
                return (), tuple(replaced)
            return None if followed.is_miscounted else (self._source_of(followed, is_old), tuple(followed.position()))
        if unstarted := self._unstarted(iterator, is_old):
            return unstarted
        container = source_and_position(iterator) if id(iterator) in self._of_containers else None
        return container and (container[0], tuple(container[1]))

    def _source_of(self, followed: FollowedIterator, is_old: IsOld) -> Any:
        """Returns what to save as the source of an iterator, or None if a new process has to use its own iterator."""
        if followed.call and not is_old(followed.value) and self._can_repeat(followed.call, is_old):
            return followed.call
        # A new process has such a loader in its own entry, even if no variable refers to it.
        is_hidden = is_stateful_loader(followed.source) and not _has_old_dataset(followed.source, is_old)
        return None if is_hidden else followed.source

    def _unstarted(self, iterator: Any, is_old: IsOld) -> tuple[Any, Any] | None:
        """Returns the source and the position of a generator that the loop has made and not started, if it can."""
        call = None if is_old(iterator) else call_of(iterator)
        return (call, tuple(Position())) if call and self._can_repeat(call, is_old) else None

    def _can_repeat(self, call: functools.partial[Any], is_old: IsOld) -> bool:
        """Whether a snapshot can have the arguments of a call without growing, and without losing any of them."""

        def is_saved(argument: Any) -> bool:
            if type(argument) in SCALARS or is_old(argument):
                return True
            found = self.quick_position_of(argument, is_old)
            return found is not None and found[0] is not None

        return all(map(is_saved, arguments_of(call)))

    def quick_position_of(self, iterator: Any, is_old: IsOld) -> tuple[Any, Any] | None:
        """Like `position_of`, for an iterator that is quick to save and to restore. See ``Iterators``."""
        if (found := watcher_of(iterator)) is None:
            if self._is_at_top and self._has_just_begun(iterator, is_old):
                return self.position_of(iterator, is_old)
            return self._unstarted(iterator, is_old)
        if found.is_in_snapshots or found.has_ended:
            return None
        if not found.can_skip and found.handed > REMEMBERED:
            return None
        source, passes = self._source_of_pass(iterator, found, is_old), found.packed_alone()
        is_quick = len(passes[1][0]["begin"]) <= QUICK_BYTES
        return (source, tuple(Position(passes=passes))) if is_quick else None

    def _has_just_begun(self, iterator: Any, is_old: IsOld) -> bool:
        """Whether the loop has taken a few batches from a loader's new generator, and no step has ended since.

        A prefetcher does that with a loader of Accelerate. Such a loader communicates when a pass begins, so the
        answer must not depend on the rank.
        """
        followed = self._followed.get(id(iterator))
        if followed is None or is_old(iterator) or not (inspect.isgenerator(iterator) and iterator.gi_suspended):
            return False
        # A loader of Accelerate only poses as a DataLoader.
        if not (isinstance(followed.source, DataLoader) and is_old(followed.source)):
            return False
        return followed.step == STEPS.ended and 0 < followed.in_step == followed.items.taken <= REMEMBERED

    def _source_of_pass(self, iterator: Any, found: Pass, is_old: IsOld) -> Any:
        """Returns the loader to save with an iterator, or None if a new process can use its own iterator."""
        if is_old(iterator):
            return None
        followed = self._followed.get(id(iterator))
        if followed and followed.source is not None:
            return followed.source
        # Any other loader may have a dataset that is too large to save.
        return found.loader if _has_old_dataset(found.loader, is_old) else None

    def has(self, iterator: Any) -> bool:
        """Whether a resume brings an iterator to its position. See ``Counter``."""
        if watcher_of(iterator) or id(iterator) in self.ids():
            return True
        # The position of a later iterable begins in the middle of the generator.
        taker = self._first_takers.get(iterator) if type(iterator) is GeneratorType else None
        return taker is not None and taker() is not None

    def takers(self) -> list[Taker]:
        """Returns the tracked iterators with their entries. See ``Counter``."""
        return [(followed, followed.value) for followed in list(self._followed.values())]

    def is_made_again(self, iterator: Any) -> bool:
        """Whether `go_to` makes another iterator from the source of this one. See ``Iterators``."""
        followed = self._followed.get(id(iterator))
        return watcher_of(iterator) is None and (followed is None or followed.source is not None)

    def go_to(self, present: Any, source: Any, position: Any) -> Any:
        """Returns an iterator fast-forwarded to ``position``, or ``MISSING`` if there is none. See ``Iterators``."""
        saved, found = Position(*position), watcher_of(present)
        source = None if source is MISSING else source
        if saved.epoch == CLOSED:
            if inspect.isgenerator(present):
                present.close()
            return present
        if type(source) is functools.partial:
            # Code that has run again may have made the generator already, and passed it on.
            is_made = saved.taken and is_same_function(present, source)
            present, source = present if is_made else source(), None
            if not saved.taken:
                return present
        own_pass = _only_pass(saved)
        if found and own_pass and (source is None or source is found.loader):
            if own_pass["has ended"] and not found.is_persistent:
                exhaust(present)
                return _arrived(present, own_pass)
            # Code that has run again may have taken some of the batches, or all.
            done = found.handed - own_pass["handed before"]
            if 0 <= done <= saved.taken and found.has_begun_like(own_pass):
                if done == saved.taken:
                    return _arrived(present, own_pass)
                saved = _without_first(saved, own_pass, done)
            followed = self._followed.get(id(present)) or self._follow(present)
            followed.count_anew()
        elif (ready := self._ready_for(present, source, saved)) is not None:
            followed = ready
        else:
            return present if isinstance(present, Iterator) else MISSING
        is_of_container = is_container(followed.source)
        followed.items.go_before_last(saved._replace(is_last_unused=False), bool)
        followed.is_exhausted = saved.taken > 0 and not saved.digests
        followed.items.iterator()
        followed.items.keep_workers()
        iterator, followed.held = followed.value, None
        if is_of_container:
            self._followed.pop(id(iterator)).close()
            self._of_containers.add(id(iterator))
        return _arrived(iterator, own_pass) if own_pass and watcher_of(iterator) else iterator

    def _ready_for(self, present: Any, source: Any, saved: Position) -> FollowedIterator | None:
        """Returns the entry with which to reach ``saved``, or None if ``present`` can't be moved or need not be."""
        followed = self._followed.get(id(present))
        is_started = inspect.isgenerator(present) and inspect.getgeneratorstate(present) != inspect.GEN_CREATED
        # A loop may have fast-forwarded it, or the script has not used it since its setup.
        if followed and followed.items.is_at(saved) and (is_started or not saved.random_numbers):
            followed.items.keep_workers()
            return None
        if source is None and followed:
            source = followed.source
        elif source is None and id(present) in self._of_containers:
            source = (source_and_position(present) or [None])[0]
        if source is not None:
            return FollowedIterator(source, self._followed)
        if present is MISSING or not isinstance(present, Iterator):
            return None
        if restarts_at_iter(present) and saved.epoch:
            return self._follow(present, restarts=True)
        return followed or self._follow(present)


def _check_count(followed: FollowedIterator, is_old: IsOld) -> None:
    """Reports the setup's generators that have yielded items to an iterator which the loop has made."""
    if not is_old(followed.value):
        note_rewrapped(inner() for inner in followed.inner if is_old(inner()))
    elif followed.is_miscounted:
        note_rewrapped([followed.value])


def _position_of_replaced(followed: FollowedIterator, is_old: IsOld) -> Position | None:
    """Returns the position of a wrapper whose loader has begun another pass, and None for any other iterator.

    Fast-forwarding that wrapper would take the batches of the later pass.
    """
    if not (successors := followed.items.successors()):
        return None
    if not is_old(followed.value):
        is_dropped = followed.is_exhausted or not any(found.has_ended for found in successors)
        return Position() if is_dropped else None
    if not followed.is_exhausted:
        return Position()
    return Position(epoch=CLOSED) if inspect.isgenerator(followed.value) else None


def _has_old_dataset(loader: Any, is_old: IsOld) -> bool:
    return loader is not None and bool(is_old(loader) or is_old(loader.dataset))


def _position_of_pass(found: Pass) -> Position:
    """Returns the position of a DataLoader's iterator whose items were not all taken by the script's ``next()``."""
    if not found.can_skip:
        replay.announce(found.name, found.busy_seconds)
    return Position(passes=found.packed_alone())


def _only_pass(position: Position) -> dict[str, Any] | None:
    """Returns the pass of a position that has only one, if it is known where the iterator has taken it on."""
    count, passes = position.passes or (0, {})
    if count != 1 or 0 not in passes or passes[0]["handed before"] is None:
        return None
    return passes[0]


def _without_first(position: Position, own_pass: dict[str, Any], count: int) -> Position:
    """Returns the position of an iterator with a single pass, as if its first ``count`` batches were not counted."""
    return position._replace(
        taken=position.taken - count,
        # The RNG state from before the first of these would replace that of the batch which follows them.
        random_numbers=None if count else position.random_numbers,
        digests={number - count: digest for number, digest in position.digests.items() if number > count},
        draws={number - count: states for number, states in position.draws.items() if number > count},
        passes=(1, {0: own_pass | {"handed before": own_pass["handed before"] + count}}),
    )


def _arrived(iterator: Any, saved: dict[str, Any]) -> Any:
    """Finishes the restore of a DataLoader's iterator, and returns it."""
    found = watcher_of(iterator)
    # A sampler may draw once more at its end.
    if saved["has ended"] and not found.has_ended:
        next(iterator, None)
    keep_workers(found.loader)
    return iterator
