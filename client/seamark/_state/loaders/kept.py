"""Repeats the batches of a pass that a wrapper keeps and hands out again, as ``itertools.cycle`` does.

Fast-forwarding has to load each of these batches, and with the RNG state that it had between the steps.
"""

from __future__ import annotations

import sys
from collections.abc import Callable
from typing import Any

from seamark._state.encoding import from_bytes, to_bytes
from seamark._state.random_numbers import drawn_from, get_random_numbers, put_back_random_numbers


class KeptBatches:
    """Records how the batches of one pass were loaded, for as long as other code refers to all of them.

    An ordinary loop drops its first batch within a few steps, and from then on this costs nothing.

    Args:
        has_workers: whether other processes load the batches. Their RNG state does not depend on the steps.

    Attributes:
        is_possible: False once a batch has been dropped. The pass then loads its batches itself.
    """

    def __init__(self, *, has_workers: bool) -> None:
        self.is_possible = True
        self._has_workers = has_workers
        self._draws: dict[int, bytes] = {}
        """By the number of each batch, the packed states of the global RNGs that it has drawn from."""
        self._packed = b""
        self._repeated: dict[int, bytes] = {}
        """Likewise, the states that the saved pass had for the batches that fast-forwarding has yet to load."""
        self._count = 0
        self._probes: list[Any] = []
        """The 1st, 2nd, 4th, 8th batch and so on. Most batches can't have a weak reference."""

    def load(self, number: int, load: Callable[[Any], Any], iterator: Any) -> Any:
        """Returns ``load(iterator)``, which is the batch ``number``, counted from 0."""
        if self._probes and not self.are_kept():
            return load(iterator)
        if number in self._repeated:
            put_back_random_numbers(from_bytes(self._repeated.pop(number)))
        before = {} if self._has_workers else get_random_numbers()
        self._probes.append(load(iterator))
        self._count += 1
        if before and (drawn := drawn_from(before)):
            self._draws[number] = to_bytes(drawn)
            self._packed = b""
        is_of_data_set = not self._has_workers and self._is_referred_to(-1)
        batch = self._probes[-1] if self._count.bit_count() == 1 else self._probes.pop()
        if is_of_data_set:
            self.give_up()
        return batch

    def are_kept(self) -> bool:
        """Whether the pass has yielded batches, and other code still refers to them."""
        if not all(map(self._is_referred_to, range(len(self._probes)))):
            self.give_up()
        return bool(self._probes)

    def packed(self) -> bytes:
        """Returns the RNG states of the batches so far, for `repeat_from`."""
        self._packed = self._packed or to_bytes(self._draws)
        return self._packed

    def repeat_from(self, packed: bytes) -> None:
        """Makes the following batches draw the numbers that they have drawn in the pass that was ``packed``."""
        self._repeated = from_bytes(packed)

    def stop_repeating(self) -> None:
        """Ends the effect of `repeat_from`. With another batch size, the position may have fewer batches."""
        self._repeated = {}

    def give_up(self) -> None:
        """Stops recording, and releases the batches."""
        self.is_possible = False
        self._repeated = {}
        self._draws = {}
        self._packed = b""
        self._probes.clear()

    def _is_referred_to(self, index: int) -> bool:
        # The list and the argument refer to the batch too.
        return sys.getrefcount(self._probes[index]) > 2
