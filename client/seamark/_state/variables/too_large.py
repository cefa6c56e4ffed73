"""Remembers the values that were too large to be saved, so that each epoch and snapshot need not find that out again.

Serializing a value until its budget is used up takes as long as saving the largest one that fits. Comparing the lengths
of its outer containers takes microseconds. Nothing here refers to the script's objects, which may be freed.
"""

from __future__ import annotations

import array
import dataclasses
import itertools
from collections import deque
from collections.abc import Hashable, Iterator
from typing import Any

import numpy as np
import torch

from seamark._state.variables import kinds
from seamark._state.variables.baseline import LONG, Baseline, Path
from seamark._state.variables.kinds import SCALARS, Kind

MOST_SKIPS = 100
"""How often in a row a value is skipped. An outline does not show that an item deep in a long container has shrunk."""

Outline = dict[Path, int]
"""The sizes of a value and of the first objects in it, keyed by their positions and classes."""


@dataclasses.dataclass
class _Excess:
    outline: Outline
    skips: int = 0


class TooLargeValues:
    """The outline that each value had when it last exceeded a budget, under a key for its place and that budget."""

    def __init__(self, baseline: Baseline) -> None:
        self._baseline = baseline
        self._known: dict[Hashable, _Excess] = {}

    def note(self, key: Hashable, thing: Any) -> None:
        """Records that ``thing`` has exceeded its budget."""
        self._known[key] = _Excess(self._outline_of(thing))

    def skips(self, key: Hashable, thing: Any) -> bool:
        """Whether ``thing`` is nowhere smaller than the value noted under ``key``, and so need not be tried."""
        if (excess := self._known.get(key)) is None:
            return False
        if excess.skips == MOST_SKIPS:
            del self._known[key]
            return False
        excess.skips += 1
        now = self._outline_of(thing)
        return all(now.get(place, -1) >= size for place, size in excess.outline.items())

    def _outline_of(self, thing: Any) -> Outline:
        outline: Outline = {}
        waiting = deque[tuple[Path, Any]]([((type(thing),), thing)])
        while waiting:
            place, outer = waiting.popleft()
            outline[place] = _size_of(outer)
            if len(outline) + len(waiting) > LONG or kinds.kind_of(outer) is not Kind.OPEN:
                continue
            for index, inner in enumerate(_first_members(outer)):
                # An object of the baseline is saved as a reference, whatever its size.
                if type(inner) not in SCALARS and not self._baseline.node_of(inner):
                    waiting.append(((*place, index, type(inner)), inner))
        return outline


def _size_of(thing: Any) -> int:
    if kinds.kind_of(thing) is Kind.OPEN:
        return sum(kinds.length(thing, part) for part in kinds.container_kinds(type(thing)))
    if kinds.kind_of(thing) is Kind.DATA and isinstance(thing, torch.Tensor | np.ndarray):
        return thing.nbytes
    return len(thing) if type(thing) in (bytearray, array.array) else 0


def _first_members(thing: Any) -> Iterator[Any]:
    """Yields all members of the short parts of ``thing``. In a long part, the first one stands for the others."""
    for part in kinds.container_kinds(type(thing)):
        yield from itertools.islice(kinds.each_member(thing, part), 1 if kinds.length(thing, part) > LONG else LONG)
