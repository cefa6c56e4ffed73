"""Counts the items that a loop takes from an iterator which outlives it, as in ``for batch in islice(stream, 100)``.

The position then belongs to the iterator, as it does with ``next()``. To fast-forward the loop, the iterator goes to
its position at once, and its last item stands in for the earlier ones. Only ``enumerate``, ``zip``, ``islice`` and
``tqdm`` lie between the two, and these don't look at the items.
"""

from __future__ import annotations

import gc
import inspect
from collections.abc import Iterable, Iterator
from typing import Any

from seamark._auto.loops.followed import FollowedIterator
from seamark._base.ladder import Obstacle, Rung
from seamark._state.known_losses import note_obstacle
from seamark._state.loaders.wrappers import WithOwnPosition
from seamark._state.schema import Position

SavedLoan = tuple[int, tuple[Any, ...]]
"""The number of items that a loop has taken from an iterator, and the fields of that iterator's position."""
MOST_INSIDE = 16
"""The maximum number of nested iterators that `started_generators_in` looks at."""


class LentIterator(WithOwnPosition):
    """Stands for an iterator of the script in one execution of a loop's header."""

    def __init__(self, followed: FollowedIterator) -> None:
        self._followed = followed
        self._iterator = followed.value
        """Keeps the iterator alive, as the loop would."""
        self._taken = self._repeated = 0
        self._stand_in: list[Any] = []

    def __iter__(self) -> LentIterator:
        return self

    def __next__(self) -> Any:
        if self._taken < self._repeated:
            self._taken += 1
            return self._stand_in.pop() if self._taken == self._repeated else self._stand_in[0]
        try:
            item: Any = next(self._followed.items)
        except StopIteration:
            self._followed.is_exhausted = True
            raise
        self._taken += 1
        return item

    def packed(self) -> SavedLoan:
        """Returns the position as plain data. The format is stored in checkpoints."""
        return self._taken, tuple(self._followed.items.position())

    def repeat(self, taken: int, last: list[Any]) -> None:
        """Makes the first ``taken`` items the one in ``last``, which the iterator has yielded at its position."""
        self._repeated, self._stand_in = taken if last else 0, list(last)


class Loans:
    """The iterators that one execution of a loop has borrowed, in the order in which its header names them."""

    def __init__(self) -> None:
        self._lent: list[LentIterator] = []
        self._saved: list[SavedLoan] | None = None
        self._last: dict[int, list[Any]] = {}
        """While the loop is fast-forwarded, the last item of each iterator. A second try needs it again."""

    def __bool__(self) -> bool:
        return bool(self._lent)

    @property
    def is_wanted(self) -> bool | None:
        """While the loop is fast-forwarded, whether it had borrowed a further iterator. Otherwise None."""
        return None if self._saved is None else len(self._lent) < len(self._saved)

    def add(self, followed: FollowedIterator) -> LentIterator:
        """Returns the object from which the loop has to take the items of an iterator."""
        number, lent = len(self._lent), LentIterator(followed)
        self._lent.append(lent)
        if self._saved:
            taken, position = self._saved[number]
            if number not in self._last:
                self._last[number] = followed.items.go_before_last(Position(*position), bool)
            lent.repeat(taken, self._last[number])
        return lent

    def clear(self) -> None:
        """Forgets the iterators, before the header is evaluated or after the loop."""
        self._lent = []

    def packed(self) -> list[SavedLoan]:
        """Returns the positions as plain data."""
        return [lent.packed() for lent in self._lent]

    def expect(self, saved: list[SavedLoan] | None) -> None:
        """Begins fast-forwarding to the result of `packed`, or ends it with None."""
        self._saved, self._last = saved, {}


def started_generators_in(wrapper: Any) -> list[Any]:
    """Returns the generators that ``wrapper`` refers to through other iterators, and that have yielded an item."""
    found = [wrapper]
    for iterator in found:
        # A zip has its iterators in a tuple.
        members = iterator.__reduce__()[1] if type(iterator) is zip else gc.get_referents(iterator)
        inner = [each for each in members if issubclass(type(each), Iterator) and type(each) is not LentIterator]
        found += inner[: MOST_INSIDE - len(found)]
    return [each for each in found[1:] if inspect.isgenerator(each) and each.gi_suspended]


def note_rewrapped(iterators: Iterable[Any]) -> None:
    """Reports iterators of the setup whose items a later wrapper takes. Its position lacks the earlier items."""
    for iterator in iterators:
        name = getattr(iterator, "__qualname__", type(iterator).__name__)
        cause = f"the position of the generator {name}, whose items go through a wrapper that the loop makes anew"
        note_obstacle(Obstacle(cause, Rung.REPLAY, is_certain=True))
