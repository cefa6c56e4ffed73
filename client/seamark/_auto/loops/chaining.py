"""Makes the iterables that the script's ``for`` statements get in place of their own."""

from __future__ import annotations

import itertools
from collections.abc import Iterable, Iterator
from typing import Any


class Taking:
    """Wraps an iterator so that a ``for`` statement does not call its ``__iter__`` a second time."""

    def __init__(self, iterator: Iterator[Any]) -> None:
        self._iterator = iterator

    def __iter__(self) -> Iterator[Any]:
        return self._iterator


def chained(iterations: Iterator[Any], parts: list[Iterable[Any]]) -> Iterable[Any]:
    """Returns an iterator over ``iterations``, and then over what that adds to the empty list ``parts``."""
    parts.append(iterations)
    # The list lets go of the generator when the statement lets go of this chain, as at a break.
    return itertools.chain.from_iterable(_taken_from(parts))


def _taken_from(parts: list[Iterable[Any]]) -> Iterator[Iterable[Any]]:
    while parts:
        yield parts.pop(0)
