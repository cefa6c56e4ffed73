"""Finds the models and optimizers that lie beyond the limits of a baseline's walk.

The search records nothing about the objects that it passes, and it does not read a whole data set. Objects of one class
at the same *place*, such as the items of a list or an attribute of these items, are taken to be alike: after
`MOST_TRIES` of them in a row have led to no model, the rest is skipped.
"""

from __future__ import annotations

import itertools
import operator
from collections import Counter
from collections.abc import Callable, Hashable, Iterator
from typing import Any, NamedTuple

import torch
from torch import nn
from torch.optim.lr_scheduler import LRScheduler

from seamark._state.variables import kinds
from seamark._state.variables.kinds import ITEMS, SCALARS, SEQUENCE, Kind

MODEL_CLASSES = (nn.Module, nn.Parameter, torch.optim.Optimizer, LRScheduler, torch.amp.GradScaler)
MOST_TRIES = 1_000
MOST_FIELDS = 16
"""A container up to this length is taken for a record, in which each item has a place of its own, like an attribute."""


def is_model_part(thing: Any) -> bool:
    """Whether ``thing`` is an instance of `MODEL_CLASSES`, a trainable tensor or an optimizer's group of parameters."""
    if type(thing) is dict:
        weights = thing.get("params")
        return type(weights) is list and all(map(_is_weight, weights))
    return issubclass(type(thing), MODEL_CLASSES) or _is_weight(thing)


def _is_weight(thing: Any) -> bool:
    if type(thing) is torch.Tensor:
        return bool(thing.requires_grad and thing.is_leaf)
    return issubclass(type(thing), nn.Parameter)


class _Visit(NamedTuple):
    thing: Any
    place: int
    members: Iterator[tuple[int, Any]]


class ModelSearch:
    """A search that visits each object once, however often it is continued.

    Args:
        is_known: returns whether the baseline has an object, and so takes care of what is below it.
        is_closed: returns whether the contents of an object must not be read.
        on_visit: is called with each object whose contents are read.

    Attributes:
        ways: the ids of the objects that were found, and of those that lead to them.
    """

    def __init__(
        self, is_known: Callable[[Any], object], is_closed: Callable[[Any], bool], on_visit: Callable[[Any], None]
    ) -> None:
        self._is_known, self._is_closed, self._on_visit = is_known, is_closed, on_visit
        self._seen: set[int] = set()
        self._tries = Counter[int]()
        self._reports = True
        self.ways: set[int] = set()

    def look_below(self, start: Any, keys: Hashable, *, is_in_library: bool = False) -> None:
        """Adds to `ways` what leads from ``start`` to a model. ``keys`` stands for the place of ``start``.

        A library's internals may refer to any code of the process, so no visit below them is reported.
        """
        self._reports = not is_in_library
        place = hash((keys, type(start)))
        if id(start) in self._seen or self._tries[place] >= MOST_TRIES:
            return
        stack = [self._visit(start, place)]
        while stack:
            if (found := next(stack[-1].members, None)) is None:
                stack.pop()
                continue
            place, thing = found
            if self._is_known(thing) or id(thing) in self._seen:
                self._tries[place] += 1
            elif issubclass(type(thing), MODEL_CLASSES):
                self._note_way(stack, thing)
            else:
                stack.append(self._visit(thing, place))

    def _visit(self, thing: Any, place: int) -> _Visit:
        self._seen.add(id(thing))
        self._tries[place] += 1
        if self._is_closed(thing) or kinds.kind_of(thing) is not Kind.OPEN:
            return _Visit(thing, place, iter(()))
        if self._reports:
            self._on_visit(thing)
        return _Visit(thing, place, self._members_of(thing, place))

    def _note_way(self, stack: list[_Visit], model: Any) -> None:
        self.ways.add(id(model))
        for visit in stack:
            self.ways.add(id(visit.thing))
            self._tries[visit.place] = 0

    def _members_of(self, thing: Any, place: int) -> Iterator[tuple[int, Any]]:
        """Yields the place of each member of ``thing`` that is worth a try, and that member."""
        for part in kinds.container_kinds(type(thing)):
            if part not in (ITEMS, SEQUENCE):
                # The links of a chain or a tree have one place, however deep they are.
                yield from self._named((type(thing), part), kinds.contents(thing, part))
            elif kinds.length(thing, part) <= MOST_FIELDS:
                yield from self._named(place, kinds.contents(thing, part))
            else:
                yield from self._alike(place, list(kinds.each_member(thing, part)))

    def _named(self, owner: object, members: dict[Any, Any]) -> Iterator[tuple[int, Any]]:
        for index, (key, member) in enumerate(members.items()):
            place = hash((owner, key if type(key) is str else index, type(member)))
            if type(member) not in SCALARS and self._is_worth_a_try(place, type(member)):
                yield place, member

    def _alike(self, owner: int, members: list[Any]) -> Iterator[tuple[int, Any]]:
        # No Python code runs for the members that are skipped.
        for kind in dict.fromkeys(map(type, members)):
            if kind in SCALARS:
                continue
            place = hash((owner, kind))
            for member in itertools.compress(members, map(operator.is_, map(type, members), itertools.repeat(kind))):
                if not self._is_worth_a_try(place, kind):
                    break
                yield place, member

    def _is_worth_a_try(self, place: int, kind: type) -> bool:
        return self._tries[place] < MOST_TRIES or issubclass(kind, MODEL_CLASSES)
