"""Repeats the batches of a pass that a wrapper keeps and hands out again, as ``itertools.cycle`` does.

Fast-forwarding has to load each of these batches, and with the RNG state that it had between the steps.
"""

from __future__ import annotations

import sys
from collections.abc import Callable
from typing import Any

from seamark._state.encoding import to_bytes
from seamark._state.random_numbers import drawn_from, get_random_numbers


class KeptBatches:
    """Records how the batches of one pass were loaded, for as long as other code refers to all of them.

    An ordinary loop drops its first batch within a few steps, and from then on this costs nothing.

    Args:
        has_workers: whether other processes load the batches. Their RNG state does not depend on the steps.

    Attributes:
        is_possible: False once a batch has been dropped.
        draws: by the number of each batch, the packed states of the global RNGs that it has drawn from.
    """

    def __init__(self, *, has_workers: bool) -> None:
        self.is_possible = True
        self.draws: dict[int, bytes] = {}
        self._has_workers = has_workers
        self._count = 0
        self._probes: list[Any] = []
        """The 1st, 2nd, 4th, 8th batch and so on. Most batches can't have a weak reference."""

    def load(self, number: int, load: Callable[[Any], Any], iterator: Any) -> Any:
        """Returns ``load(iterator)``, which is the batch ``number``, counted from 0."""
        if self._probes and not self.are_kept():
            return load(iterator)
        before = {} if self._has_workers else get_random_numbers()
        self._probes.append(load(iterator))
        self._count += 1
        if before and (drawn := drawn_from(before)):
            self.draws[number] = to_bytes(drawn)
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

    def give_up(self) -> None:
        """Stops recording, and releases the batches."""
        self.is_possible = False
        self.draws = {}
        self._probes.clear()

    def _is_referred_to(self, index: int) -> bool:
        # The list and the argument refer to the batch too.
        return sys.getrefcount(self._probes[index]) > 2
