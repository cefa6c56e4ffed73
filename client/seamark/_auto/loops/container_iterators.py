"""Reads the position of an iterator over a list, tuple, deque or dict from the iterator itself.

These iterators don't support weak references, so tracking them would keep them and their containers alive.
"""

from __future__ import annotations

import gc
import itertools
from collections import deque
from collections.abc import Callable
from typing import Any

from seamark._state.loaders.batch_digest import digest_of_batch
from seamark._state.schema import Position

_EMPTY: tuple[Any, ...] = ([], (), deque(), {}, {}.keys(), {}.values(), {}.items())
_ITER_METHODS = tuple(type(empty).__iter__ for empty in _EMPTY)
_SEQUENCE_ITERATORS = frozenset(type(iter(empty)) for empty in _EMPTY[:3])
_VIEWS: dict[type, Callable[[Any], Any]] = {
    type(iter(view({}))): view for view in (lambda mapping: mapping, dict.values, dict.items)
}
ITERATORS = _SEQUENCE_ITERATORS.union(_VIEWS)


def is_container(thing: object) -> bool:
    """Whether ``iter(thing)`` gives one of these iterators, also for a subclass that inherits ``__iter__``."""
    return getattr(type(thing), "__iter__", None) in _ITER_METHODS


def source_and_position(iterator: Any) -> tuple[Any, Position] | None:
    """Returns the container of an iterator and its position, or None if it is another kind of iterator.

    An exhausted iterator has released its container, and gets an empty one.
    """
    if type(iterator) in _SEQUENCE_ITERATORS:
        _, (source, *in_arguments), *in_state = iterator.__reduce__()
        taken = next(iter(in_arguments or in_state), 0)
    elif view := _VIEWS.get(type(iterator)):
        source = next((view(each) for each in gc.get_referents(iterator) if isinstance(each, dict)), ())
        taken = len(source) - iterator.__length_hint__()
    else:
        return None
    if not 0 < taken <= len(source):
        return source, Position(taken=taken, total=taken, is_last_unused=True)
    last = source[taken - 1] if type(source) in (list, tuple) else next(itertools.islice(source, taken - 1, None))
    return source, Position(taken=taken, total=taken, digests={taken: digest_of_batch(last)}, is_last_unused=True)
