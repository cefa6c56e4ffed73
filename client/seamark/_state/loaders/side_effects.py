"""Takes back what a generator in a loop's header notes in other objects for each batch, such as a meter's entry.

Such a generator may count on the loop's body to run between two batches, which fast-forwarding leaves out.
"""

from __future__ import annotations

import copy
import gc
import itertools
from collections import defaultdict
from collections.abc import Iterator
from types import GeneratorType
from typing import Any

from seamark._base.user_code import is_users_class
from seamark._state.variables.kinds import TRAINING_CLASSES, attributes_of

CONTAINERS = (dict, defaultdict, list, set)
MOST_ITEMS = 10_000
"""A longer container holds data, and would take too long to fill again for each batch."""


class SideEffects:
    """The attributes of the objects that the generators in ``iterator`` were given, as they are now."""

    def __init__(self, iterator: object) -> None:
        owners = [attributes_of(thing) for thing in _arguments_of(iterator) if _may_keep_notes(thing)]
        inner = [value for owner in owners for value in owner.values() if type(value) in CONTAINERS]
        self._contents = [(each, copy.copy(each)) for each in (*owners, *inner) if len(each) <= MOST_ITEMS]

    def __bool__(self) -> bool:
        return bool(self._contents)

    def undo(self) -> None:
        """Gives the objects these attributes again, and the containers among them their items."""
        for container, first in self._contents:
            container.clear()
            (container.extend if type(container) is list else container.update)(first)


def _arguments_of(iterator: object) -> Iterator[Any]:
    if isinstance(iterator, GeneratorType):
        yield from list(iterator.gi_frame.f_locals.values()) if iterator.gi_frame else ()
    elif type(iterator) in (enumerate, itertools.islice):
        for inner in gc.get_referents(iterator):
            yield from _arguments_of(inner)


def _may_keep_notes(thing: object) -> bool:
    return is_users_class(type(thing)) and not issubclass(type(thing), TRAINING_CLASSES)
