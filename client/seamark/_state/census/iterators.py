"""Finds the iterators that advance without being counted, and so would begin again after a failure."""

from __future__ import annotations

import contextlib
import ctypes
import gc
import inspect
import itertools
import operator
import types
import weakref
from collections.abc import Callable, Collection, Iterable, Iterator
from typing import Any

from torch.utils.data import DataLoader, Dataset, Sampler

from seamark._base.user_code import is_training_file
from seamark._state.census.rule import SETUP, CensusFinding
from seamark._state.loaders.endless import EndlessPass
from seamark._state.variables import input_files, kinds, leave_out
from seamark._state.variables.baseline import Baseline, Node, Path, shown
from seamark._state.variables.kinds import SCALARS, Kind
from seamark._state.variables.losses import is_scripts_own
from seamark._torch.data_loader import watcher_of
from seamark._worker.activity.steps import STEPS
from seamark._worker.errors.suspects import SUSPECTS

Taker = tuple[object, Any]
"""A running loop or the count of an iterator, and the iterable whose items it takes. A resume takes them again."""

MOST_PARTS = 16
"""The maximum number of nested iterators that are looked at."""
MOST_SOURCES, LONG = 2_000, 256
"""The maximum number of objects that `sources_of` looks at, and the length of the longest container that it opens."""
_METHODS = (types.MethodWrapperType, types.BuiltinMethodType, types.MethodType)


def iterator_in(thing: Any) -> Any:
    """Returns ``thing`` if it is an iterator that no snapshot can read, or that of a bound ``__next__``, or None."""
    if type(thing) in _METHODS:
        thing = thing.__self__
    is_iterator = issubclass(type(thing), Iterator) and kinds.kind_of(thing) is Kind.ITERATOR
    return thing if is_iterator else None


def progress_of(iterator: Any) -> list[object]:
    """Returns a value that changes when an iterator advances, unless compiled code hides its position.

    It runs no code of the script, and keeps no object alive.
    """
    signs: list[object] = []
    for part, members in _parts_of(iterator):
        if type(part) is types.GeneratorType:
            signs.append(_frame_bytes(part))
        elif type(part) is itertools.count:
            signs.append(repr(part))
        elif type(part).__module__ in ("builtins", "collections", "itertools"):
            # A cycle has the items so far in a list.
            signs += [operator.length_hint(part), *(len(each) for each in members if type(each) is list)]
        signs += [repr(each) if type(each) in (int, float) else id(each) for each in members]
    return signs


def _parts_of(iterator: Any) -> Iterator[tuple[Any, list[Any]]]:
    """Yields an iterator and those inside of it, each with the objects that it refers to."""
    parts = [iterator]
    for part in parts:
        # The first use of gi_frame changes a generator.
        if type(part) is types.GeneratorType and part.gi_frame is None:
            continue
        members = list(kinds.attributes_of(part).values()) or gc.get_referents(part)
        # A zip has its iterators in a tuple.
        members += [each for group in members if type(group) is tuple for each in group[:MOST_PARTS]]
        yield part, members
        inner = [each for each in members if issubclass(type(each), Iterator)]
        parts += inner[: MOST_PARTS - len(parts)]


def _belongs_to_script(baseline: Baseline, path: Path, thing: Any) -> bool:
    """Whether the iterator ``thing``, which is at ``path`` or below, is the script's and not a library's counter."""
    for part, _ in _parts_of(iterator_in(thing)):
        if watcher_of(part) or (type(part) is types.GeneratorType and is_training_file(part.gi_code.co_filename)):
            return True
    return is_scripts_own(baseline, path) and _is_at(baseline, path, thing)


def _is_at(baseline: Baseline, path: Path, thing: Any) -> bool:
    """Whether ``thing`` is in the scope or the container in which ``path`` ends."""
    if (holder := baseline.resolve(path[:-2])) is None or holder.parent is None:
        members: Iterable[Any] = baseline.variables().get(path[0], {}).values()
    else:
        members = kinds.members(holder.get(), path[-2])
    return any(member is thing for member in members)


def _frame_bytes(generator: Any) -> bytes:
    """Returns a generator's memory. Since Python 3.15, nothing else shows the index of its loop over a list."""
    # References to the generator change its first bytes.
    first = max(object.__basicsize__, type(generator).__weakrefoffset__ + ctypes.sizeof(ctypes.c_void_p))
    return ctypes.string_at(id(generator) + first, generator.__sizeof__() - first)


def sources_of(iterable: Any) -> dict[int, Any]:
    """Returns an iterable and the objects from which it may take its items, by their ids."""
    waiting: list[tuple[Any, Collection[str] | None]] = [(iterable, None)]
    found: dict[int, Any] = {}
    for thing, names in waiting:
        if type(thing) not in SCALARS and id(thing) not in found and len(found) < MOST_SOURCES:
            found[id(thing)] = thing
            waiting += _members(thing, names)
    return found


def _members(thing: Any, names: Collection[str] | None) -> list[tuple[Any, Collection[str] | None]]:
    """Returns what ``thing`` leads to, with the attribute names that the code on the way uses. None stands for all."""
    kind = type(thing)
    if kind is types.GeneratorType:
        names = thing.gi_code.co_names
        used = map(thing.gi_frame.f_globals.get, names) if thing.gi_frame else ()
        members = [*gc.get_referents(thing), *used]
    elif kind in kinds.CONTAINERS:
        members = gc.get_referents(thing) if len(thing) <= LONG and kinds.kind_of(thing) is Kind.OPEN else []
    elif kind is types.CellType or kind in _METHODS:
        members = gc.get_referents(thing)
    elif issubclass(kind, (Iterator, DataLoader, Dataset, Sampler)) or names is None:
        members = list(kinds.attributes_of(thing).values()) or gc.get_referents(thing)
    else:
        # A generator's ``self`` may be the whole trainer.
        members = list(map(kinds.attributes_of(thing).get, names))
    return [(member, names or ()) for member in members]


class OldIterators:
    """The iterators that the script has at the start of a loop, and their progress at that moment."""

    def __init__(self, baseline: Baseline) -> None:
        self._baseline = baseline
        self._first: dict[Node, list[object]] = {}
        self._first_takers: dict[Node, weakref.ref[object]] = {}
        # What a dataset reads is a part of its loader's position.
        for node, thing in baseline.things((Iterator, *_METHODS)):
            if node.holders and input_files.file_of_reader(thing):
                continue
            if not node.is_data_set and (iterator := iterator_in(thing)) is not None:
                self._first[node] = progress_of(iterator)

    def uncounted(self, counted: Callable[[Any], bool], taker_of: Callable[[Any], object]) -> Iterator[CensusFinding]:
        """Yields each iterator that has advanced, unless it is ``counted`` or has had only its present taker."""
        for node, first in list(self._first.items()):
            iterator = iterator_in(node.get())
            if iterator is None or _is_restored_anyway(iterator, node.path) or counted(iterator):
                continue
            if not inspect.isgenerator(iterator):
                # Its progress may be hidden.
                SUSPECTS.add_possible([shown(node.path)], "snapshots may lack the position of this iterator")
            if progress_of(iterator) == first or _may_restart_at_iter(iterator):
                continue
            taker = taker_of(iterator)
            # The position of a later taker begins in the middle of the iterator.
            if taker is not None and self._first_takers.setdefault(node, weakref.ref(taker))() is taker:
                continue
            if self._is_held(node) and _belongs_to_script(self._baseline, node.path, node.get()):
                del self._first[node]
                yield CensusFinding(_cause_of(shown(node.path)), SETUP, is_certain=True)

    def _is_held(self, node: Node) -> bool:
        """Whether the script may still use an object. The baseline keeps some alive that it has replaced."""
        if node.parent is None:
            return True
        return self._is_held(node.parent) and _is_at(self._baseline, node.path, node.get())


class NewIterators:
    """The iterators without a position that the loop has made."""

    def __init__(self, baseline: Baseline) -> None:
        self._baseline = baseline
        self._seen = weakref.WeakKeyDictionary[Any, tuple[int, list[object]]]()
        """The step and the progress at which a census has first seen an iterator, by one of its parts."""

    def uncounted(
        self, things: Iterable[tuple[Path, Any]], counted: Callable[[Any], bool], taker_of: Callable[[Any], object]
    ) -> Iterator[CensusFinding]:
        """Yields the iterators among ``things`` that are in use, unless they are ``counted`` or have a taker."""
        for path, thing in things:
            iterator = iterator_in(thing)
            if iterator is None or _is_restored_anyway(iterator, path) or taker_of(iterator) is not None:
                continue
            # No snapshot has a bound method, even if it has the position of that iterator.
            if (iterator is thing and counted(iterator)) or not _belongs_to_script(self._baseline, path, thing):
                continue
            since, has_advanced = self._history(iterator)
            # A variable is saved only if the script reads it again, but an attribute may be left from an evaluation.
            if has_advanced or (path[0] != "objects" and len(path) == 3 and _is_at(self._baseline, path, thing)):
                yield CensusFinding(_cause_of(shown(path)), since, is_certain=has_advanced)

    def _history(self, iterator: Any) -> tuple[int, bool]:
        """Returns the step before which a census has first seen an iterator, and whether it has advanced since."""
        progress = progress_of(iterator)
        for part, _ in _parts_of(iterator):
            with contextlib.suppress(TypeError):  # it has no weak references
                since, first = self._seen.setdefault(part, (STEPS.ended, progress))
                return since, progress != first
        return STEPS.ended, False


def _cause_of(name: str) -> str:
    """Returns the cause of the obstacle for an iterator that is not counted."""
    return f"the position of the iterator {name}"


def _is_restored_anyway(iterator: Any, path: Path) -> bool:
    """Whether an iterator has no position, or one that another part of a snapshot has, or that the user leaves out."""
    if inspect.isgenerator(iterator) and not iterator.gi_suspended:
        return True
    if (watcher := watcher_of(iterator)) and (watcher.is_in_snapshots or isinstance(watcher, EndlessPass)):
        return True
    return kinds.restarts_at_iter(iterator) or leave_out.left_out().covers_path(path)


def _may_restart_at_iter(iterator: object) -> bool:
    """Whether an iterator's ``__iter__`` does more than return it, and so may begin a new pass, as in Keras."""
    method = inspect.getattr_static(type(iterator), "__iter__", None)
    return inspect.isfunction(method) and bool(method.__code__.co_names)
