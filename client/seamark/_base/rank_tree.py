"""The binomial tree along which ranks exchange small values, and the messages that travel in it. This module is pure.

A rank has at most log2(world size) neighbours. Each subtree has consecutive ranks, so values merge in rank order, and
the ranks of a host mostly talk to each other. Equal values travel once.
"""

from __future__ import annotations

import itertools
import pickle
import zlib
from collections.abc import Callable, Iterable, Sequence
from typing import Any, NamedTuple, Protocol

COMPRESSED = range(256, 4 << 20)
"""The sizes of the messages that are compressed. Larger ones consist of tensors, for which that only costs time."""


def parent_of(rank: int) -> int:
    """Returns the rank above ``rank``, which must not be 0."""
    return rank & (rank - 1)


def subtree_of(rank: int, size: int) -> range:
    """Returns ``rank`` and all ranks below it."""
    return range(rank, min(size, rank + (rank & -rank)) if rank else size)


def children_of(rank: int, size: int) -> list[int]:
    """Returns the ranks directly below ``rank``, in ascending order."""
    below = len(subtree_of(rank, size)) - 1
    return [rank + (1 << bit) for bit in range(below.bit_length())]


def neighbours_of(rank: int, size: int) -> list[int]:
    """Returns the parent of ``rank``, if it has one, and its children."""
    return [parent_of(rank), *children_of(rank, size)] if rank else children_of(rank, size)


def encode(value: object) -> bytes:
    """Returns the message for a picklable value."""
    data = pickle.dumps(value)
    return zlib.compress(data, 1) if len(data) in COMPRESSED else data


def decode(message: bytes) -> Any:
    """Undoes `encode`."""
    return pickle.loads(message if message.startswith(pickle.PROTO) else zlib.decompress(message))


class Runs(NamedTuple):
    """The values of consecutive ranks, in which each distinct value is pickled once.

    Attributes:
        distinct: the pickled values.
        runs: an index into ``distinct``, and the number of ranks in a row that have that value.
    """

    distinct: list[bytes]
    runs: list[tuple[int, int]]

    @classmethod
    def of(cls, values: Sequence[object]) -> Runs:
        """Returns the runs of one value for each rank."""
        by_identity = {id(value): value for value in values}
        pickled = {identity: pickle.dumps(value) for identity, value in by_identity.items()}
        return cls._packed((pickled[id(value)], 1) for value in values)

    @classmethod
    def joined(cls, parts: Sequence[Runs]) -> Runs:
        """Concatenates the values of adjacent ranges of ranks."""
        return cls._packed((part.distinct[index], count) for part in parts for index, count in part.runs)

    @classmethod
    def _packed(cls, counted: Iterable[tuple[bytes, int]]) -> Runs:
        indices: dict[bytes, int] = {}
        runs = []
        for data, run in itertools.groupby(counted, key=lambda each: each[0]):
            runs.append((indices.setdefault(data, len(indices)), sum(count for _, count in run)))
        return cls(list(indices), runs)

    def part(self, start: int, stop: int) -> Runs:
        """Returns the runs of a slice of the values."""
        counted = []
        first = 0
        for index, count in self.runs:
            inside = min(first + count, stop) - max(first, start)
            if inside > 0:
                counted.append((self.distinct[index], inside))
            first += count
        return self._packed(counted)

    def values(self) -> list[Any]:
        """Returns each rank's value. Ranks with equal values share one object."""
        loaded = [pickle.loads(data) for data in self.distinct]
        return [loaded[index] for index, count in self.runs for _ in range(count)]


class Exchange(Protocol):
    """The rules of one collective: values merge on their way up to rank 0, and its answer travels down."""

    def merge(self, values: Sequence[Any]) -> Any:
        """Returns the value of a subtree, given that of its top rank and those of the subtrees below."""

    def conclude(self, merged: Any) -> Any:
        """Returns rank 0's answer to the value of the whole tree."""

    def narrow(self, answer: Any, start: int, stop: int) -> Any:
        """Returns what a subtree needs of its parent's answer. The bounds count from the parent's rank."""


class Reduction(NamedTuple):
    """The `Exchange` in which all ranks get the merged value."""

    merge_values: Callable[[Sequence[Any]], Any]

    def merge(self, values: Sequence[Any]) -> Any:
        return self.merge_values(values)

    def conclude(self, merged: Any) -> Any:
        return merged

    def narrow(self, answer: Any, start: int, stop: int) -> Any:
        return answer


class Decision(NamedTuple):
    """The `Exchange` of `Runs` in which only rank 0 gets all values, and ``rule`` maps them to each rank's answer."""

    rule: Callable[[list[Any]], Sequence[Any]]

    def merge(self, values: Sequence[Runs]) -> Runs:
        return Runs.joined(values)

    def conclude(self, merged: Runs) -> Runs:
        values = merged.values()
        try:
            return Runs.of(self.rule(values))
        except Exception as error:  # the other ranks would wait forever
            return Runs.of([error] * len(values))

    def narrow(self, answer: Runs, start: int, stop: int) -> Runs:
        return answer.part(start, stop)

    @staticmethod
    def own(answer: Runs) -> Any:
        """Returns the answer for the top rank of a subtree, or raises the rule's error."""
        (found,) = answer.part(0, 1).values()
        if isinstance(found, Exception):
            raise found
        return found


def column_sums(rows: Sequence[Sequence[int]]) -> list[int]:
    """Returns the sum of each column, which wraps around like a signed integer of 64 bits."""
    return [(sum(column) + 2**63) % 2**64 - 2**63 for column in zip(*rows, strict=True)]
