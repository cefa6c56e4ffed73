"""Looks through the wrappers of an iterator that neither load ahead nor draw random numbers."""

from __future__ import annotations

import gc
import itertools
import sys
from collections.abc import Iterator
from types import GeneratorType
from typing import Any

WITHOUT_DRAWS = {type(None), itertools.repeat, itertools.count, *(type(iter(plain)) for plain in (range(0), [0], ()))}


class WithOwnPosition:
    """The base of an iterator whose position and RNG states are saved apart from those of the loop around it."""


class PassingOn:
    """The base of an adapter's iterator that may only pass on the batches of another one."""

    def inner_iterator(self) -> object | None:
        """Returns that iterator, or None if this one may load ahead or draw random numbers."""
        raise NotImplementedError


def unwrapped(iterator: Any) -> object:
    """Returns the iterator inside of ``enumerate``, tqdm and `PassingOn`. Call it after the first item."""
    if issubclass(type(iterator), PassingOn) and (passed := iterator.inner_iterator()) is not None:
        return unwrapped(passed)
    if type(iterator) is enumerate:
        return unwrapped(iterator.__reduce__()[1][0])
    if _is_progress_bar(iterator):
        # No variable of the generator names the iterator of its ``for`` statement. An item may be an iterator too.
        inner = {id(each): each for each in gc.get_referents(iterator) if issubclass(type(each), Iterator)}
        if len(inner) == 1:
            return unwrapped(inner.popitem()[1])
    return iterator


def is_without_draws(iterator: Any) -> bool:
    """Whether the position of a loop over ``iterator`` needs no RNG state. Call it after the first item."""
    iterator = unwrapped(iterator)
    if type(iterator) is itertools.islice:
        return all(is_without_draws(inner) for inner in gc.get_referents(iterator) if not isinstance(inner, type))
    if type(iterator) is zip:
        return all(map(is_without_draws, iterator.__reduce__()[1]))
    return type(iterator) in WITHOUT_DRAWS or issubclass(type(iterator), WithOwnPosition)


def sources_of_cycles(iterator: object) -> Iterator[object]:
    """Yields the iterator from which each ``itertools.cycle`` inside of ``iterator`` is still taking its items."""
    kind = type(iterator)
    if kind is itertools.cycle:
        yield from (inner for inner in gc.get_referents(iterator) if issubclass(type(inner), Iterator))
    elif kind.__module__ == "itertools" or kind in (enumerate, zip, map, filter) or _is_progress_bar(iterator):
        for inner in gc.get_referents(iterator):
            # zip and map have their iterators in a tuple.
            for each in inner if type(inner) is tuple else [inner]:
                yield from sources_of_cycles(each)


def _is_progress_bar(iterator: object) -> bool:
    bar = getattr(sys.modules.get("tqdm.std"), "tqdm", None)
    code = getattr(getattr(bar, "__iter__", None), "__code__", None)
    return type(iterator) is GeneratorType and iterator.gi_code is code
