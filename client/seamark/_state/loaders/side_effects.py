"""Takes back what a try at fast-forwarding has changed in the attributes of some objects.

A generator in a loop's header may note something for each batch, such as a meter's entry, and count on the loop's body
to run between two batches. A loader that has loaded a state may not begin its next pass as a new one would.
"""

from __future__ import annotations

import copy
import gc
import itertools
from collections import defaultdict
from collections.abc import Iterable, Iterator
from types import GeneratorType
from typing import Any

from torch.utils.data import DataLoader, Dataset, Sampler

from seamark._base.user_code import is_users_class
from seamark._state.loaders.counters import parts_of_loader
from seamark._state.variables.kinds import TRAINING_CLASSES, attributes_of

CONTAINERS = (dict, defaultdict, list, set)
MOST_ITEMS = 10_000
"""A longer container holds data, and would take too long to fill again for each batch."""


class SideEffects:
    """The attributes of ``things``, as they are now."""

    def __init__(self, things: Iterable[object]) -> None:
        owners = [attributes_of(thing) for thing in things]
        inner = [value for owner in owners for value in owner.values() if type(value) in CONTAINERS]
        self._contents = [(each, copy.copy(each)) for each in (*owners, *inner) if len(each) <= MOST_ITEMS]

    @classmethod
    def of_generators(cls, iterator: object) -> SideEffects:
        """Records the objects that the generators in ``iterator`` were given."""
        return cls(filter(_may_keep_notes, _arguments_of(iterator)))

    @classmethod
    def of_loader(cls, loader: object) -> SideEffects:
        """Records ``loader`` and its samplers and datasets."""
        return cls(
            part for _, part in parts_of_loader(loader) if issubclass(type(part), DataLoader | Dataset | Sampler)
        )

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
