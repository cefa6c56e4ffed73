"""Notices in a DataLoader worker that loading changes the dataset, so that a batch may depend on the earlier ones."""

from __future__ import annotations

import gc
import itertools
import time
from collections.abc import Callable, Sequence
from types import FunctionType
from typing import Any

import numpy as np
import torch
from torch.utils.data import Dataset

from seamark._base.user_code import is_users_class, is_users_function
from seamark._state.loaders.counters import MOST_OBJECTS
from seamark._state.variables.kinds import CONTAINERS, SCALARS, attributes_of
from seamark._torch.tensors import version_of

SAMPLED = 32
"""The approximate number of items that a signature has of each container and array."""
PAUSE = 1_000
"""The time between two looks at a dataset, as a multiple of the time of one."""


class Drift:
    """Compares a worker's ``parts``, its dataset and collate function, with what they were after its first batch.

    What the first batch sets up, such as an open file, does not count: a new worker sets it up again.

    Args:
        has_changed_data: a thorough look at the arrays and long containers, of which a signature has only a sample.

    Attributes:
        is_found: whether a later batch has changed them.
    """

    def __init__(self, parts: Sequence[object], has_changed_data: Callable[[], bool] = bool) -> None:
        self.is_found = False
        self._has_changed_data = has_changed_data
        self._parts = parts
        self._first: list[Any] = []
        self._batches = 0
        self._due = 0.0

    def after_batch(self) -> None:
        """Looks after the 1st, 2nd, 4th batch and so on, and otherwise as often as `PAUSE` allows."""
        self._batches += 1
        began = time.monotonic()
        if self.is_found or (began < self._due and self._batches.bit_count() > 1):
            return
        now = signature_of(self._parts)
        if self._batches == 1:
            self._first = now
        self.is_found = now != self._first
        self._due = began + PAUSE * (time.monotonic() - began)
        if not self.is_found and self._batches.bit_count() == 1 and self._batches > 1:
            self.is_found = self._has_changed_data()


def signature_of(parts: Sequence[object]) -> list[Any]:
    """Returns a sample of ``parts`` and of the datasets, containers and user objects that they or their code use.

    It is valid in one process. A library's other objects are left out, because transforms and tokenizers keep notes
    that no later sample uses.
    """
    found = list(parts)
    seen = set(map(id, found))
    signature = []
    for thing in found:
        size, members = _sample_of(thing)
        signature.append((size, list(map(_sign_of, members))))
        is_long = size > SAMPLED and issubclass(type(thing), CONTAINERS)
        # The other items of a long container are samples.
        inner = [member for member in members if not is_long or issubclass(type(member), Dataset)]
        for member in (*inner, *type(thing).__mro__):
            if id(member) not in seen and len(found) < MOST_OBJECTS and _is_followed(member):
                seen.add(id(member))
                found.append(member)
    return signature


def _sample_of(thing: Any) -> tuple[int, list[Any]]:
    """Returns the number of the items or attributes of ``thing``, and some of the items, or all attributes."""
    if type(thing) is FunctionType:
        used = [thing.__globals__[name] for name in thing.__code__.co_names if name in thing.__globals__]
        return 0, [*used, *gc.get_referents(*thing.__closure__ or ())]
    if issubclass(type(thing), type):
        # Python adds caches to a class at its first use.
        return 0, [value for name, value in vars(thing).items() if type(value) is FunctionType or name[:2] != "__"]
    kind = next((kind for kind in CONTAINERS if issubclass(type(thing), kind)), None)
    attributes = list(attributes_of(thing).values())
    if kind is None:
        return len(attributes), attributes
    plain: Any = kind
    size = plain.__len__(thing)
    if kind in (list, tuple):
        return size, [*attributes, *plain.__getitem__(thing, slice(None, None, size // SAMPLED + 1))]
    items = plain.values(thing) if kind is dict else plain.__iter__(thing)
    return size, [*attributes, *itertools.islice(items, SAMPLED)]


def _sign_of(value: Any) -> object:
    if type(value) in SCALARS:
        return value
    if type(value) is np.ndarray:
        return id(value), value.flat[:: value.size // SAMPLED + 1].tobytes()
    if type(value) is torch.Tensor and not value.is_inference():
        return id(value), version_of(value)
    return id(value)


def _is_followed(thing: Any) -> bool:
    kind = type(thing)
    if issubclass(kind, type):
        return is_users_class(thing)
    return issubclass(kind, (*CONTAINERS, Dataset)) or is_users_function(thing) or is_users_class(kind)
