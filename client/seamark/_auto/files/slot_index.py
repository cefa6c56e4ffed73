"""Finds the slots with one key in a table that other processes write, without reading the whole table each time."""

from __future__ import annotations

import itertools
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator

KEY_BYTES, UNWRITTEN = 4, 0
SLOTS_PER_READ = 256

type ReadBytes = Callable[[int, int], bytes]
"""Takes a size and an offset in a table, as ``os.pread`` does."""


class SlotIndex:
    """The numbers of a table's slots by the key with which each begins.

    A slot has zeros until it is written. After that, its key stays the same until the table is full and reuses it.
    Its other bytes may change at any time, so they are not kept here.
    """

    def __init__(self, slot_size: int, capacity: int) -> None:
        self._slot_size = slot_size
        self._capacity = capacity
        self._count = 0
        self._numbers = defaultdict[int, list[int]](list)

    def __contains__(self, key: int) -> bool:
        return key in self._numbers

    def catch_up(self, read: ReadBytes, count: int) -> None:
        """Adds the slots that were written since the last call. The table now has ``count`` slots."""
        # The file of a full table may lack the last slots.
        if count < self._count or 2 * count > self._capacity:
            self._numbers.clear()
            self._count = 0
        unknown = [*self._numbers.get(UNWRITTEN, ()), *range(self._count, count)]
        found = [(_key_of(slot), number) for number, slot in self._slots(read, unknown)]
        self._numbers.pop(UNWRITTEN, None)
        for key, number in found:
            self._numbers[key].append(number)
        self._count = count

    def slots_of(self, read: ReadBytes, key: int) -> list[bytes]:
        """Returns the present content of the slots with a key."""
        slots = self._slots(read, sorted(self._numbers.get(key, ())))
        return [slot for _, slot in slots if _key_of(slot) == key]

    def _slots(self, read: ReadBytes, ascending: Iterable[int]) -> Iterator[tuple[int, bytes]]:
        size = self._slot_size
        for _, group in itertools.groupby(ascending, lambda number: number // SLOTS_PER_READ):
            numbers = list(group)
            length = (numbers[-1] - numbers[0] + 1) * size
            block = read(length, numbers[0] * size)
            for number in numbers:
                start = (number - numbers[0]) * size
                slot = block[start : start + size]
                yield number, slot if len(slot) == size else bytes(size)


def _key_of(slot: bytes) -> int:
    return int.from_bytes(slot[:KEY_BYTES], "little")
