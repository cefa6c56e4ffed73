"""Finds changes in what is too large to be compared item by item: tensors, arrays and long containers.

Each object has a cheap signature (`sign`), and a `digest` of its whole content, which each snapshot reads. Only the
digest shows a write to an array, to ``.data``, or to an item of a long list.
"""

from __future__ import annotations

import contextlib
import itertools
import math
import operator
import weakref
from collections.abc import Callable, Iterable
from typing import Any

import numpy as np
import torch

from seamark._state.checksums import content_of, hash_bytes
from seamark._state.encoding import NotCopied, to_bytes
from seamark._state.loaders.batch_digest import digest_of_batch
from seamark._state.random_numbers import is_generator, state_of
from seamark._state.variables.kinds import members
from seamark._torch.tensors import has_memory, local, version_of

SMALL_BYTES, MOST_SMALL = 64 << 10, 64
"""The maximum size and count of CPU tensors and arrays that use their full digest as their signature."""
LARGE_BYTES = 256 << 20
"""The size above which a CPU tensor or array is only sampled for its digest, as it may be memory-mapped."""
MOST_ITEMS = 20_000
"""The length above which a container is only sampled for its digest."""


class DataWatch:
    """Detects changes in a tensor, an array or a random number generator.

    Args:
        thing: what is watched. The script may free it, unless it belongs to a model.
        is_compared: whether the object is small enough to use its full digest as its signature.
        when_freed: called when the object is freed. With None, the watch keeps the object alive.
    """

    def __init__(self, thing: Any, *, is_compared: bool, when_freed: Callable[[Any], object] | None) -> None:
        is_weak = when_freed is not None and isinstance(thing, torch.Tensor | np.ndarray)
        self.get: Callable[[], Any] = weakref.ref(thing, when_freed) if is_weak else lambda: thing
        self._is_compared = is_compared or not isinstance(thing, torch.Tensor | np.ndarray)
        self.first_sign = self.sign()
        self.first_digest: object = None
        self.has_changed = False

    def sign(self) -> object:
        """Returns a cheap signature, such as a tensor's version counter, which may miss some changes."""
        if (thing := self.get()) is None or self._is_compared:
            return self.digest()
        return version_of(thing) if isinstance(thing, torch.Tensor) and not thing.is_inference() else 0

    def digest(self) -> object:
        """Returns a digest of the contents, or None without storage, as for FSDP2's full parameters between steps."""
        thing = self.get()
        if thing is None or (isinstance(thing, torch.Tensor) and not has_memory(thing)):
            return None
        if isinstance(thing, torch.Tensor):
            own = local(thing)
            return content_of(own) if own.is_cuda or own.nbytes <= LARGE_BYTES else digest_of_batch(own)
        if not isinstance(thing, np.ndarray):
            return state_of(thing) if is_generator(type(thing)) else hash_bytes(thing)
        if thing.nbytes <= LARGE_BYTES:
            return hash_bytes(np.ascontiguousarray(thing).reshape(-1).view(np.uint8))
        # Hash one element of every 4 KiB: enough to notice a new row in a replay buffer.
        is_read = thing.flags.writeable and thing.flags.c_contiguous
        return hash_bytes(thing.reshape(-1)[:: 4096 // thing.itemsize + 1].tobytes()) if is_read else 0


def is_small(thing: Any) -> bool:
    """Whether ``thing`` is a CPU tensor or array small enough to use its full digest as its signature."""
    if isinstance(thing, torch.Tensor):
        return bool(thing.is_cpu and local(thing).nbytes <= SMALL_BYTES)
    return isinstance(thing, np.ndarray) and thing.nbytes <= SMALL_BYTES


class LongWatch:
    """Detects changes in one part of a long container without inspecting every item.

    Attributes:
        first: the container's initial items.
    """

    def __init__(self, thing: Any, part: str) -> None:
        self._thing, self.part, self.first = thing, part, list(members(thing, part))
        self.first_sign = self.sign()
        self.first_digest: object = None
        self.has_changed = False
        self._order: tuple[object, torch.Tensor | None] = None, None

    def get(self) -> Any:
        """The container."""
        return self._thing

    def sign(self) -> object:
        """Returns a cheap signature of the container: its length and the ids of a few items."""
        items = members(self._thing, self.part)
        some = items[:: len(items) // 16 + 1] if type(items) is list else itertools.islice(items, 4)
        return len(items), list(map(id, some))  # type: ignore[arg-type]

    def digest(self) -> object:
        """Returns whether the container still holds its initial items, and a checksum of those items."""
        items = list(members(self._thing, self.part))
        is_same = len(items) == len(self.first) and all(map(operator.is_, items, self.first))
        return is_same, self._digest_of_first()

    def _digest_of_first(self) -> int:
        if len(self.first) <= MOST_ITEMS:
            with contextlib.suppress(NotCopied, ValueError, RecursionError):
                return hash_bytes(to_bytes(self.first, 16 << 20))
        return digest_of_batch(self.first)

    def order(self) -> torch.Tensor | None:
        """Returns each item's original index if the container is a list that was only shuffled, and otherwise None."""
        if type(self._thing) is list and self._order[0] != (sign := self.sign()):
            is_shuffled = len(self._thing) == len(self.first) and not all(map(operator.is_, self._thing, self.first))
            places = dict(zip(map(id, self.first), itertools.count())) if is_shuffled else {}
            order = list(map(places.get, map(id, self._thing))) if is_shuffled else [None]
            self._order = sign, None if None in order else torch.tensor(order, dtype=torch.int32, device="cpu")
        return self._order[1]


Watch = DataWatch | LongWatch


class Watches:
    """The watches of one baseline, keyed by object id. Once an object has changed, it always counts as changed."""

    def __init__(self) -> None:
        self.all: dict[int, Watch] = {}

    def drop(self, ids: Iterable[int]) -> None:
        """Stops watching the objects with these ids, because they are saved elsewhere."""
        for number in ids:
            self.all.pop(number, None)

    def read_digests(self, largest: float = math.inf) -> None:
        """Compares the digests of unchanged objects of up to ``largest`` bytes. A first digest is only recorded."""
        for watch in self.all.values():
            size = thing.nbytes if isinstance(thing := watch.get(), torch.Tensor | np.ndarray) else math.inf
            if not watch.has_changed and size <= largest and (digest := watch.digest()) is not None:
                watch.first_digest = digest if watch.first_digest is None else watch.first_digest
                watch.has_changed = digest != watch.first_digest

    def changed(self, largest: float) -> dict[int, Watch]:
        """Checks for changes and returns all changed watches. Above ``largest`` bytes, only signatures are checked."""
        for watch in self.all.values():
            if not watch.has_changed and watch.sign() != watch.first_sign:
                watch.has_changed = True
        self.read_digests(largest)
        return self.known_changes()

    def known_changes(self) -> dict[int, Watch]:
        """Returns the watches of live objects that are already known to have changed, without checking again."""
        return {number: watch for number, watch in self.all.items() if watch.has_changed and watch.get() is not None}
