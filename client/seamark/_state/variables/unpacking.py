"""Creates the objects in the columns and packs that ``packing`` has written."""

from __future__ import annotations

import functools
import itertools
from collections.abc import Callable, Sequence
from typing import Any, Protocol

import numpy as np
import torch

from seamark._state.encoding import from_bytes
from seamark._state.variables import kinds
from seamark._state.variables.baseline import MISSING
from seamark._state.variables.kinds import ATTRIBUTES, SLOTS, Kind
from seamark._state.variables.packing import STRIDE
from seamark._torch import gpu

Presents = Callable[[int], Any]
"""Returns what the new process has at a position, or ``MISSING``. It stands in for a value that was not saved."""


class NodeReader(Protocol):
    """What an `ItemUnpacker` needs of ``VariableReader``. Each method raises ``Missing`` if it can't do its work."""

    def values(self, saved: list[Any], presents: Presents, *, are_attributes: bool = False) -> list[Any]:
        """Restores values. An attribute that can't be restored is ``MISSING``."""

    def data(self, saved: Any) -> Any:
        """Restores a tensor or an array that only one value refers to."""

    def class_named(self, module: str, name: str) -> type:
        """Returns a class whose instances a saved state may create."""

    def empty(self, kind: type, detail: Any) -> Any:
        """Creates an instance without contents."""

    def first_items(self, path: tuple[Any, ...], count: int) -> list[Any]:
        """Returns the items that a long container of the baseline had at first, which must be ``count`` or more."""


def nothing(_: int) -> Any:
    """The `Presents` of a process that has nothing in that place."""
    return MISSING


class ItemUnpacker:
    """Reads the columns among ``nodes``, and creates the objects of each pack once."""

    def __init__(self, reader: NodeReader, nodes: Sequence[Any]) -> None:
        self._reader = reader
        self._nodes = nodes
        self._packs: dict[int, list[Any]] = {}

    def column(self, saved: Any, presents: Presents = nothing, *, are_attributes: bool = False) -> list[Any]:
        """Returns the objects of the column that the value ``saved`` refers to."""
        _, _, saved_picks, packs = self._nodes[saved[1]]
        if saved_picks is None:
            return self._pack(packs[0][1], presents)
        picks = self._reader.data(saved_picks)
        ranks, indices = np.divmod(picks, STRIDE)
        counts: np.ndarray[Any, Any] = np.zeros(len(packs), np.int64)
        np.maximum.at(counts, ranks, indices + 1)

        @functools.cache
        def positions() -> dict[int, int]:
            return dict(zip(picks.tolist(), itertools.count()))

        def present_in(rank: int, index: int) -> Any:
            position = None if presents is nothing else positions().get(rank * STRIDE + index)
            return MISSING if position is None else presents(position)

        found: list[Any] = []
        starts: np.ndarray[Any, Any] = np.zeros(len(packs), np.int64)
        for rank, (_, number) in enumerate(packs):
            starts[rank] = len(found)
            node = self._nodes[number]
            in_pack = functools.partial(present_in, rank)
            if node[0] == "setup":
                found += self._reader.first_items(node[1], counts[rank])
            elif node[0] == "loose":
                found += self._reader.values(node[1], in_pack, are_attributes=are_attributes)
            else:
                found += self._pack(number, in_pack)
        return list(map(found.__getitem__, (starts[ranks] + indices).tolist()))

    def member(self, pack: Any, index: int) -> Any:
        """Returns one object of a pack."""
        return self._pack(pack[1], nothing)[index]

    def _pack(self, number: int, presents: Presents) -> list[Any]:
        if number in self._packs:
            return self._packs[number]
        word, *details = self._nodes[number]
        try:
            if word == "fields":
                made = self._fields(number, presents, *details)
            elif word == "ragged":
                made = self._ragged(number, *details)
            else:
                made = details[0] if word == "loose" else _rows(word, self._reader.data(details[0]), *details[1:])
        except Exception:
            self._packs.pop(number, None)
            raise
        # The members of tuples may have led back here.
        return self._packs.setdefault(number, made)

    def _fields(
        self, number: int, presents: Presents, name: Any, count: int, part: str, keys: Any, columns: list[Any]
    ) -> list[Any]:
        kind = self._reader.class_named(*name)
        things = self._begin(number, kind, count)
        are_attributes = part in (ATTRIBUTES, SLOTS)
        found = [
            self.column(column, functools.partial(_inside, presents, part, key), are_attributes=are_attributes)
            for key, column in zip(keys or range(len(columns)), columns, strict=True)
        ]
        rows = zip(*found, strict=True) if found else itertools.repeat((), count)
        if not are_attributes:
            return _filled(kind, things, rows if keys is None else map(zip, itertools.repeat(keys), rows))
        for thing, row in zip(things, rows, strict=True):
            pairs = zip(keys, row, strict=True)
            kinds.update(thing, part, {key: value for key, value in pairs if value is not MISSING})
        return things

    def _ragged(self, number: int, name: Any, saved_lengths: Any, keys: Any, values: Any) -> list[Any]:
        kind = self._reader.class_named(*name)
        lengths = self.column(saved_lengths)
        things = self._begin(number, kind, len(lengths))
        found = self.column(values)
        members = iter(found) if keys is None else zip(self.column(keys), found, strict=True)
        return _filled(kind, things, map(itertools.islice, itertools.repeat(members), lengths))

    def _begin(self, number: int, kind: type, count: int) -> list[Any]:
        """Creates the objects of a pack before their contents, which may refer to them. Immutable ones come later."""
        if issubclass(kind, tuple | frozenset):
            return []
        create = kind if kind in (list, set, dict) else functools.partial(self._reader.empty, kind, None)
        self._packs[number] = [create() for _ in range(count)]
        return self._packs[number]


def _rows(word: str, data: Any, place: int = 0) -> list[Any]:
    if word == "scalars":
        return list(from_bytes(data.tobytes()))
    if word == "numbers":
        return list(data)
    # A view would keep its whole stack alive.
    if word == "arrays":
        return list(map(np.ndarray.copy, data))
    return list(torch.unbind_copy(data.to(gpu.device_at(place))))


def _filled(kind: Any, things: list[Any], contents: Any) -> list[Any]:
    """Gives each container its contents. Immutable ones are created here."""
    if issubclass(kind, tuple | frozenset):
        create = tuple.__new__ if issubclass(kind, tuple) else frozenset.__new__
        return list(map(create, itertools.repeat(kind), contents))
    fill = list.extend if kind is list else kind.update
    for thing, members in zip(things, contents, strict=True):
        fill(thing, members)
    return things


def _inside(presents: Presents, part: str, key: Any, index: int) -> Any:
    outer = presents(index)
    is_open = outer is not MISSING and type(outer) not in kinds.SCALARS and kinds.kind_of(outer) is Kind.OPEN
    if not is_open or part not in kinds.container_kinds(type(outer)):
        return MISSING
    return kinds.contents(outer, part).get(key, MISSING)
