"""Packs the members of a long container, such as the transitions of a replay buffer, into a few arrays.

A *pack* is a node for many alike objects. A *column* is a node for a series of values, which it picks from packs. An
object is in one pack at most, so it keeps its identity: the next state of a transition is still the state of the
following one. The work for each object is left to ``map`` and NumPy.

This is a stored format, and a part of that of ``writer``. These are the nodes:

=======  =====================================================================================================
column   its length, its picks, and its packs. A pick is the position of a pack times `STRIDE`, plus an index in
         that pack. Without picks, the column is all of its only pack
member   a pack and an index. It stands for an object that a value outside of the columns refers to
loose    a pack of unlike values
scalars  a pack of numbers and strings: an array with their pickle
numbers  a pack of NumPy's scalars: their array
arrays   a pack of arrays: their stack
tensors  a pack of tensors: their stack, and the place of their device
fields   a pack of objects with the same keys or length: their class, count, part and keys, and a column for each key
ragged   a pack of other containers: their class, and columns of their lengths, of all keys and of all values
setup    a pack of the unchanged items that a long container of the baseline had at first: its path
=======  =====================================================================================================
"""

from __future__ import annotations

import dataclasses
import itertools
import operator
from collections import defaultdict
from collections.abc import Callable, Container, Hashable, Iterable, Iterator
from typing import Any, Protocol

import numpy as np
import torch

from seamark._base.user_code import is_users_class
from seamark._state.encoding import to_bytes
from seamark._state.variables import kinds
from seamark._state.variables.baseline import LONG, Baseline
from seamark._state.variables.kinds import ATTRIBUTES, ITEMS, SCALARS, SEQUENCE, SLOTS, Kind, class_name
from seamark._state.variables.model_search import MOST_FIELDS
from seamark._state.variables.watches import LongWatch
from seamark._torch import gpu

STRIDE = 1 << 32
FEWEST = 8
"""The number of alike objects from which they get a pack."""
LARGEST_ROW = 64 << 10
"""The bytes above which a tensor or array is not stacked, because the copy would take longer than a node of its own."""
STACK_BYTES = 16 << 20
"""The size of one stack, which a GPU needs to have free."""

_LOOSE = -1
_RAGGED = "ragged"


class NodeWriter(Protocol):
    """What a `Packer` needs of ``VariableWriter``."""

    nodes: list[Any]

    def value(self, thing: Any) -> Any:
        """Serializes one object."""

    def use(self, values: float, size: int = 0) -> None:
        """Counts values and bytes against the budget of the variable that is being written."""

    def need_memory(self, size: int) -> None:
        """Announces a copy of ``size`` bytes."""

    def apart(self) -> Iterable[Container[int]]:
        """Returns the ids of the objects that need a value of their own."""

    def can_stack(self, tensor: torch.Tensor) -> bool:
        """Whether a tensor may be saved as a mere copy of its elements."""


class Packer:
    """Adds columns and packs to the nodes of a writer."""

    def __init__(self, writer: NodeWriter, baseline: Baseline) -> None:
        self._writer = writer
        self._baseline = baseline
        self._places: dict[int, int] = {}
        """Maps an object's id to the number of its pack times `STRIDE`, plus its index there."""
        self._packed: list[list[Any]] = []
        """Keeps the objects alive, so that their ids are not reused."""
        self._unfinished: list[Container[int]] = []
        """The ids of the tuples whose members are being packed. A reader can't refer to them before it has those."""

    def column(self, things: list[Any]) -> tuple[str, int]:
        """Returns the value for a column of ``things``."""
        classes = set(map(type, things))
        if classes <= SCALARS:
            return self._add("column", len(things), None, [self._scalars(things)])
        self._writer.use(len(things))
        ids = list(map(id, things))
        picks = self._picks_from_setup(ids, classes)
        others = dict(itertools.compress(zip(ids, things, strict=True), (picks == _LOOSE).tolist()))
        for kind, group in _grouped(list(others.values()), map(type, others.values())).items():
            if kind not in SCALARS:
                self._pack_class(kind, group)
        found = np.fromiter(map(self._places.get, ids, itertools.repeat(_LOOSE)), np.int64, len(ids))
        picks = np.where(picks == _LOOSE, found, picks)
        if len(positions := np.flatnonzero(picks == _LOOSE)):
            picks[positions] = self._picks_from_loose([things[position] for position in positions.tolist()])
        numbers, ranks = np.unique(picks // STRIDE, return_inverse=True)
        picks = ranks * STRIDE + picks % STRIDE
        packs = [("new", number) for number in numbers.tolist()]
        return self._add("column", len(things), self._writer.value(picks), packs)

    def member(self, thing: Any) -> tuple[Any, ...] | None:
        """Returns the node that stands for ``thing`` if it is in a pack, and otherwise None."""
        if (place := self._places.get(id(thing))) is None:
            return None
        return "member", ("new", place // STRIDE), place % STRIDE

    def forget(self, count: int) -> None:
        """Forgets the packs beyond the writer's first ``count`` nodes."""
        self._unfinished.clear()
        self._places = {key: place for key, place in self._places.items() if place < count * STRIDE}

    def _add(self, *node: Any) -> tuple[str, int]:
        self._writer.nodes.append(node)
        return "new", len(self._writer.nodes) - 1

    def _place(self, things: list[Any], number: int) -> None:
        self._packed.append(things)
        self._places.update(zip(map(id, things), itertools.count(number * STRIDE)))

    def _scalars(self, things: list[Any]) -> tuple[str, int]:
        self._writer.use(len(things) / 10)
        if len(things) <= LONG:
            return self._add("loose", things)
        return self._add("scalars", self._writer.value(np.frombuffer(to_bytes(things), np.uint8)))

    def _picks_from_setup(self, ids: list[int], classes: set[type]) -> np.ndarray[Any, Any]:
        """Picks the samples of a data set, so that a selection or another order of them is saved without them."""
        picks = np.full(len(ids), _LOOSE)
        for key, watch in self._baseline.watches.all.items():
            if isinstance(watch, LongWatch) and watch.has_first_items and type(watch.first[0]) in classes - SCALARS:
                indices = watch.indices_of(np.array(ids))
                if (is_there := (indices >= 0) & (picks == _LOOSE)).any():
                    _, number = self._add("setup", self._baseline.nodes[key].path)
                    picks[is_there] = number * STRIDE + indices[is_there]
        return picks

    def _picks_from_loose(self, things: list[Any]) -> list[int]:
        distinct = dict(zip(map(id, things), things, strict=True))
        _, number = self._add("loose", [self._writer.value(thing) for thing in distinct.values()])
        places = dict(zip(distinct, itertools.count(number * STRIDE)))
        return list(map(places.__getitem__, map(id, things)))

    def _pack_class(self, kind: Any, things: list[Any]) -> None:
        if len(things := self._without_written(things)) < FEWEST:
            return
        if kind is np.ndarray:
            self._stack_arrays(things)
        elif kind is torch.Tensor:
            self._stack_tensors(things)
        elif issubclass(kind, np.number | np.bool_) and not issubclass(kind, np.timedelta64):
            self._place(things, self._add("numbers", self._writer.value(np.array(things, kind)))[1])
        elif part := self._only_part(kind, things):
            for form, group in _grouped(things, _forms(things, part)).items():
                # The members of an earlier group may have led to some of these.
                if len(group := self._without_written(group)) >= FEWEST:
                    self._pack_objects(group, part, form)

    def _without_written(self, things: list[Any]) -> list[Any]:
        for ids in filter(None, (self._places, *self._unfinished, *self._writer.apart())):
            if any(map(ids.__contains__, map(id, things))):
                things = list(itertools.compress(things, map(operator.not_, map(ids.__contains__, map(id, things)))))
        return things

    def _only_part(self, kind: type, things: list[Any]) -> str | None:
        """Returns the part that has all the contents of these instances of ``kind``, if a pack can hold them."""
        parts = kinds.container_kinds(kind)
        if kind in (tuple, list, set, frozenset, dict) or (issubclass(kind, tuple) and hasattr(kind, "_make")):
            return parts[0]
        is_record = is_users_class(kind) or dataclasses.is_dataclass(kind) or kind in kinds.NAMESPACES
        if not is_record or parts not in ((ATTRIBUTES,), (SLOTS,)) or issubclass(kind, (type, *kinds.TRAINING_CLASSES)):
            return None
        is_open = set(map(kinds.kind_of, things)) == {Kind.OPEN} and not any(map(self._baseline.is_closed, things))
        return parts[0] if is_open else None

    def _stack_arrays(self, arrays: list[Any]) -> None:
        for (dtype, shape), group in _grouped(arrays, map(operator.attrgetter("dtype", "shape"), arrays)).items():
            if shape and dtype.kind in "biufc":
                for rows in self._stacks_of(group):
                    stack = np.concatenate(rows, dtype=dtype).reshape(len(rows), *shape)
                    self._place(rows, self._add("arrays", self._writer.value(stack))[1])

    def _stack_tensors(self, tensors: list[Any]) -> None:
        tensors = list(filter(self._writer.can_stack, tensors))
        forms = map(operator.attrgetter("device", "dtype", "shape"), tensors)
        for (device, _, _), group in _grouped(tensors, forms).items():
            for rows in self._stacks_of(group):
                # Autocast refuses to stack tensors of the other half precision.
                with torch.no_grad(), torch.autocast(device.type, enabled=False):
                    stack = torch.stack(rows).cpu()
                self._place(rows, self._add("tensors", self._writer.value(stack), gpu.place_of(device))[1])

    def _stacks_of(self, alike: list[Any]) -> Iterator[list[Any]]:
        """Divides tensors or arrays of one shape into stacks. Yields nothing if they are too few or too large."""
        size = alike[0].nbytes
        if len(alike) >= FEWEST and 0 < size <= LARGEST_ROW:
            # `batched` allocates each tuple at its full length, which would be millions for scalar tensors.
            for rows in itertools.batched(alike, min(STACK_BYTES // size, len(alike))):
                self._writer.need_memory(len(rows) * size)
                yield list(rows)

    def _pack_objects(self, things: list[Any], part: str, form: Any) -> None:
        _, number = self._add()
        is_immutable = isinstance(things[0], tuple | frozenset)
        if is_immutable:
            self._unfinished.append(set(map(id, things)))
        else:
            self._place(things, number)
        name = class_name(things[0])
        containers = things if part in (ITEMS, SEQUENCE) else _contents(things, part)
        lengths = list(map(len, containers))
        self._writer.use(sum(lengths) / 10)
        values = _joined(containers if part == SEQUENCE else map(dict.values, containers))
        if form == _RAGGED:
            keys = self.column(_joined(containers)) if part == ITEMS else None
            self._writer.nodes[number] = "ragged", name, self.column(lengths), keys, self.column(values)
        else:
            columns = [self.column(values[index :: lengths[0]]) for index in range(lengths[0])]
            names = None if part == SEQUENCE else list(form)
            self._writer.nodes[number] = "fields", name, len(things), part, names, columns
        if is_immutable:
            self._unfinished.pop()
            self._place(things, number)


def _forms(things: list[Any], part: str) -> Iterable[Hashable]:
    """Returns for each object what those of one pack have in common: their length, their keys, or `_RAGGED`."""
    if part == SEQUENCE:
        return [length if length <= MOST_FIELDS else _RAGGED for length in map(len, things)]
    if part != ITEMS:
        return map(tuple, _contents(things, part))
    has_names = set(map(type, itertools.chain.from_iterable(things))) <= {str}
    return [tuple(thing) if has_names and len(thing) <= MOST_FIELDS else _RAGGED for thing in things]


def _contents(things: list[Any], part: str) -> list[dict[str, Any]]:
    read: Callable[[Any], Any] = kinds.attributes_of if part == ATTRIBUTES else lambda each: kinds.contents(each, part)
    return list(map(read, things))


def _joined(containers: Iterable[Iterable[Any]]) -> list[Any]:
    return list(itertools.chain.from_iterable(containers))


def _grouped(things: list[Any], keys: Iterable[Any]) -> dict[Any, list[Any]]:
    """Divides ``things`` by their keys, in the order in which these occur."""
    keys = list(keys)
    if keys and keys.count(keys[0]) == len(keys):
        return {keys[0]: things}
    groups = defaultdict(list)
    for key, thing in zip(keys, things, strict=True):
        groups[key].append(thing)
    return groups
