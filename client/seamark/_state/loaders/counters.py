"""Loader state that persists between passes: the sampler's epoch, a wrapper's pass count, and private RNGs."""

from __future__ import annotations

import contextlib
import weakref
from collections.abc import Iterator, Mapping
from typing import Any

from torch import nn
from torch.utils.data import DataLoader, Dataset, IterableDataset, Sampler

from seamark._state.random_numbers import is_generator, set_state, state_of
from seamark._state.variables.kinds import SCALARS, Kind, attributes_of, epoch_properties, kind_of
from seamark._torch.modules import registered_names

MOST_OBJECTS = 300
"""The maximum number of objects visited in the breadth-first search of a loader."""
MOST_ITEMS = 32
"""The maximum length of a searched container. Longer ones are assumed to hold samples, not transforms or datasets."""

type _Member = tuple[str, dict[str, Any], Any, Any]
"""The path, owning dict, name and value of an attribute. A container's item has an empty name."""
type _Numbers = dict[str, tuple[dict[str, Any], str, Any]]
"""The owning dict, name and value of each numeric attribute, by its path."""

_first_numbers: dict[int, dict[str, Any]] = {}
"""Maps the id of each live loader to its numeric attributes when it was first seen."""


class LoaderContents:
    """The objects and attributes in a loader at one moment. One search answers several questions about them.

    Attributes:
        parts: as `parts_of_loader` yields them.
    """

    def __init__(self, loader: object) -> None:
        self._loader = loader
        walked = list(_walk(loader))
        self.parts = [(path, thing) for path, thing, _ in walked]
        self._members = [member for _, _, members in walked for member in members]

    def generators(self) -> dict[str, Any]:
        """Returns the RNGs, keyed by attribute path."""
        objects = {path: value for path, _, _, value in self._members if type(value) not in SCALARS}
        return {path: value for path, value in objects.items() if is_generator(type(value))}

    def numbers(self) -> dict[str, Any]:
        """Returns all numeric attributes, keyed by path."""
        numbers, _ = _numbers_among(self._members, self._loader)
        return {path: value for path, (_, _, value) in numbers.items()}

    def counters(self) -> dict[str, Any]:
        """Returns the RNG states and the numeric attributes that have changed.

        Unchanged attributes are omitted because they may be settings specific to this process.
        """
        numbers, first = _numbers_among(self._members, self._loader)
        changed = {path: value for path, (_, _, value) in numbers.items() if first.get(path) != value}
        return changed | {path: (state_of(generator),) for path, generator in self.generators().items()}


def generators_in(thing: object) -> dict[str, Any]:
    """Returns the RNGs in ``thing`` and its nested objects, keyed by attribute path."""
    return LoaderContents(thing).generators()


def epoch_counters_in(dataset: object) -> dict[str, tuple[dict[str, Any], str]]:
    """Finds a dataset's integer attributes with "epoch" in their name. Maps each path to its dict and key.

    Other numbers may describe what only this process has, such as the shard that is open.
    """
    found = _attributes_in(dataset)
    return {path: (owner, name) for path, owner, name, value in found if type(value) is int and "epoch" in str(name)}


def shared_epochs_of(loader: Any) -> dict[str, int]:
    """Returns the values of the ``kinds.epoch_properties`` of a loader's streams, keyed by path.

    A worker may advance them at any moment after its start, so call this before that.
    """
    return {path: getattr(stream, name) for path, stream, name in _shared_epochs_in(loader)}


def put_back_shared_epochs(loader: Any, saved: Mapping[str, int]) -> None:
    """Restores the result of `shared_epochs_of`, possibly from another process."""
    for path, stream, name in _shared_epochs_in(loader) if saved else ():
        if path in saved:
            setattr(stream, name, saved[path])


def _shared_epochs_in(loader: Any) -> Iterator[tuple[str, Any, str]]:
    for path, part in parts_of_loader(loader.dataset) if isinstance(loader.dataset, IterableDataset) else ():
        for name in epoch_properties(type(part)):
            if type(getattr(part, name, None)) is int:
                yield f"{path}.{name}", part, name


def counters_of(loader: object) -> dict[str, Any]:
    """Returns `LoaderContents.counters`."""
    return LoaderContents(loader).counters()


def put_back_counters(loader: object, saved: Mapping[str, Any]) -> None:
    """Restores a loader's counters and RNGs from the result of `counters_of`, possibly from another process."""
    numbers, first = _numbers_in(loader)
    for path, (attributes, name, value) in numbers.items():
        attributes[name] = saved.get(path, first.get(path, value))
        if path in saved:
            # The script may have set it before the loader was first seen, which the next process need not do.
            first.pop(path, None)
    for path, generator in generators_in(loader).items():
        if isinstance(saved.get(path), tuple):
            set_state(generator, *saved[path])


def note_first_numbers(loader: object) -> None:
    """Records the numeric attributes of ``loader`` as its first ones, unless it has been seen before."""
    _numbers_in(loader)


def numbers_of(loader: object) -> dict[str, Any]:
    """Returns all numeric attributes of a loader and its nested objects, keyed by path."""
    return LoaderContents(loader).numbers()


def set_numbers(loader: object, values: Mapping[str, Any]) -> None:
    """Sets numeric attributes of a loader. ``values`` is keyed by the paths that `numbers_of` returns."""
    for path, (attributes, name, value) in _numbers_in(loader)[0].items() if values else ():
        attributes[name] = values.get(path, value)


def _numbers_in(loader: object) -> tuple[_Numbers, dict[str, Any]]:
    return _numbers_among(_attributes_in(loader), loader)


def _numbers_among(members: list[_Member], loader: object) -> tuple[_Numbers, dict[str, Any]]:
    """Returns the numbers among a loader's ``members``, and the values that it had when it was first seen."""
    found = [member for member in members if type(member[-1]) in (int, float, bool)]
    numbers = {path: (attributes, name, value) for path, attributes, name, value in found if name}
    first = _first_numbers.get(id(loader), {path: value for path, (_, _, value) in numbers.items()})
    if id(loader) not in _first_numbers:
        with contextlib.suppress(TypeError):  # a list has no weak references, and counts nothing
            weakref.finalize(loader, _first_numbers.pop, id(loader), None)
            _first_numbers[id(loader)] = first
    return numbers, first


def parts_of_loader(root: object) -> Iterator[tuple[str, Any]]:
    """Yields the path and object of ``root``, and of the samplers, datasets and transforms that it leads to."""
    return ((path, thing) for path, thing, _ in _walk(root))


def _attributes_in(root: object) -> list[_Member]:
    """Returns all nested attributes and items."""
    return [member for _, _, members in _walk(root) for member in members]


def _walk(root: object) -> Iterator[tuple[str, Any, list[_Member]]]:
    found: list[tuple[str, Any]] = [("", root)]
    seen = {id(root)}
    for path, thing in found:
        members = _members(path, thing)
        yield path, thing, members
        for inner_path, _, _, value in members:
            is_new = type(value) not in SCALARS and id(value) not in seen
            if is_new and len(found) < MOST_OBJECTS and _is_part_of_loader(value):
                seen.add(id(value))
                found.append((inner_path, value))


def _members(path: str, thing: Any) -> list[_Member]:
    attributes = attributes_of(thing)
    if type(thing) in (list, tuple, dict) and len(thing) <= MOST_ITEMS:
        items = thing.values() if type(thing) is dict else thing
        return [(f"{path}[{index}]", attributes, "", value) for index, value in enumerate(list(items))]
    return [(f"{path}.{name}", attributes, name, value) for name, value in list(attributes.items())]


def _is_part_of_loader(thing: object) -> bool:
    kind = type(thing)
    if issubclass(kind, type) or kind_of(thing) is not Kind.OPEN:
        return False
    if issubclass(kind, nn.Module):
        # The transformations of torchvision are modules.
        return not registered_names(thing)
    # An object with a state of its own, such as a curriculum, is restored with the training.
    return issubclass(kind, DataLoader | Dataset | Sampler) or not hasattr(kind, "state_dict")
