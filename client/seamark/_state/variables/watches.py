"""Finds changes in what is not compared item by item: tensors, arrays, long containers and distant objects.

Each watch has a cheap signature (``sign``), and a ``digest`` of the whole content, which snapshots read. Only the
digest shows a write to an array, to ``.data``, or to an item of a long list.
"""

from __future__ import annotations

import itertools
import math
import operator
import weakref
from collections.abc import Callable, Iterable, Mapping
from typing import Any

import numpy as np
import torch

from seamark._state.checksums import content_of, hash_bytes
from seamark._state.loaders.batch_digest import digest_of_batch
from seamark._state.random_numbers import is_generator, state_of
from seamark._state.variables import kinds
from seamark._state.variables.digests import ObjectHasher, digest_of_array, digest_of_tensor, is_in_file
from seamark._state.variables.kinds import ITEMS, SCALARS, members
from seamark._torch.tensors import has_memory, is_wrapper, local, readable_parts, unsharded, version_of

SMALL_BYTES, MOST_SMALL = 64 << 10, 64
"""The maximum size and count of CPU tensors and arrays that use their full digest as their signature."""
LARGE_BYTES = 256 << 20
"""The size above which a CPU tensor or array is only sampled if it is a mapped file."""
ITEMS_AT_ONCE = 10_000
"""The number of items that one `ObjectHasher` reads. It remembers all objects that it meets."""

IsSkipped = Callable[[Any], object]


class DataWatch:
    """Detects changes in a tensor, an array or a random number generator.

    Args:
        thing: what is watched. The script may free it, unless it belongs to a model.
        is_compared: whether the object is small enough to use its full digest as its signature.
        when_freed: called when the object is freed. With None, the watch keeps the object alive.
        is_skipped: as for `ObjectHasher`, for an array of objects.
    """

    def __init__(
        self, thing: Any, *, is_compared: bool, when_freed: Callable[[Any], object] | None, is_skipped: IsSkipped
    ) -> None:
        is_weak = when_freed is not None and isinstance(thing, torch.Tensor | np.ndarray)
        self.get: Callable[[], Any] = weakref.ref(thing, when_freed) if is_weak else lambda: thing
        self._is_compared = is_compared or not isinstance(thing, torch.Tensor | np.ndarray)
        self._is_skipped = is_skipped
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
            if is_wrapper(thing):
                return tuple(map(content_of, readable_parts(thing)))
            own = local(thing)
            if own.is_cuda or own.nbytes <= LARGE_BYTES:
                return content_of(own)
            return digest_of_batch(own) if is_in_file(own.data_ptr()) else digest_of_tensor(own)
        if not isinstance(thing, np.ndarray):
            return state_of(thing) if is_generator(type(thing)) else hash_bytes(thing)
        if thing.dtype.hasobject:
            return _digest_of_items(thing.flat, self._is_skipped)
        if thing.nbytes <= LARGE_BYTES:
            return digest_of_array(thing)
        if not thing.flags.writeable:
            return 0
        if not is_in_file(thing.ctypes.data):
            return digest_of_array(thing)
        # One element of every 4 KiB is enough to notice a new row in a replay buffer.
        return hash_bytes(thing.reshape(-1)[:: 4096 // thing.itemsize + 1].tobytes()) if thing.flags.c_contiguous else 0


def is_small(thing: Any) -> bool:
    """Whether ``thing`` is a CPU tensor or array small enough to use its full digest as its signature."""
    if isinstance(thing, torch.Tensor):
        return bool(thing.is_cpu and unsharded(thing).nbytes <= SMALL_BYTES)
    return isinstance(thing, np.ndarray) and thing.nbytes <= SMALL_BYTES and not thing.dtype.hasobject


class OpaqueWatch:
    """Detects that an object which no snapshot can hold has changed. See ``kinds.sign_of_opaque``."""

    def __init__(self, thing: Any) -> None:
        self._thing = thing
        self.first_sign = self.sign()
        self.first_digest: object = None
        self.has_changed = False

    def get(self) -> Any:
        """The object."""
        return self._thing

    def sign(self) -> object:
        """Returns a signature of the object's state."""
        return kinds.sign_of_opaque(self._thing)

    def digest(self) -> object:
        """Returns None, because the signature is all that can be read."""
        return None


class LongWatch:
    """Detects changes in one part of a long container, and in its items.

    Attributes:
        first: the container's initial items.
        has_first_items: whether these still have their initial contents, whether or not the container has them.
        stride: the distance between the items whose contents are read.
    """

    def __init__(self, thing: Any, part: str, is_skipped: IsSkipped) -> None:
        self._thing, self.part, self.first = thing, part, list(members(thing, part))
        self._first_keys = self._keys()
        self._is_skipped = is_skipped
        self.first_sign = self.sign()
        self.first_digest: object = None
        self.has_changed = False
        self.has_first_items = True
        self.stride = 1
        self._are_constant: bool | None = None
        self._first_of_items: int | None = None
        self._sorted_ids: tuple[Any, Any] | None = None
        self._order: tuple[list[Any], torch.Tensor | None] = [], None

    def get(self) -> Any:
        """The container."""
        return self._thing

    def sign(self) -> object:
        """Returns a cheap signature of the container: its length and the ids of a few items."""
        items = members(self._thing, self.part)
        some = items[:: len(items) // 16 + 1] if type(items) is list else itertools.islice(items, 4)
        return len(items), list(map(id, some))  # type: ignore[arg-type]

    def digest(self) -> object:
        """Returns whether the container still holds its initial items."""
        return _are_same(members(self._thing, self.part), self.first) and _are_same(self._keys(), self._first_keys)

    def read_items(self) -> None:
        """Looks for changes inside of the initial items."""
        if self._are_constant is None:
            self._are_constant = _are_constant(self.first[:: self.stride])
        if self._are_constant or not self.has_first_items:
            return
        digest = _digest_of_items(itertools.islice(self.first, 0, None, self.stride), self._is_skipped)
        if self._first_of_items is None:
            self._first_of_items = digest
        elif digest != self._first_of_items:
            self.has_first_items = False
            self.has_changed = True

    def indices_of(self, ids: np.ndarray[Any, Any]) -> np.ndarray[Any, Any]:
        """Returns the index in `first` of the object with each of these ids, or -1."""
        if self._sorted_ids is None:
            self._sorted_ids = np.unique(np.fromiter(map(id, self.first), np.int64), return_index=True)
        known, indices = self._sorted_ids
        places = np.searchsorted(known, ids).clip(max=len(known) - 1)
        found: np.ndarray[Any, Any] = np.where(known[places] == ids, indices[places], -1)
        return found

    def order(self) -> torch.Tensor | None:
        """Returns each item's original index if the container is a list that was only shuffled, and otherwise None."""
        if type(self._thing) is not list or len(self._thing) != len(self.first) or not self.has_first_items:
            return None
        if not _are_same(self._thing, self._order[0]):
            indices = self.indices_of(np.fromiter(map(id, self._thing), np.int64))
            self._order = self._thing.copy(), torch.from_numpy(indices.astype(np.int32)) if indices.min() >= 0 else None
        return self._order[1]

    def _keys(self) -> list[Any]:
        return kinds.keys_of(self._thing) if self.part == ITEMS else []


def _are_same(items: Any, first: list[Any]) -> bool:
    return len(items) == len(first) and all(map(operator.is_, items, first))


def _are_constant(items: list[Any]) -> bool:
    """Whether ``items`` are scalars or tuples of scalars, such as paths with their labels."""
    classes = set(map(type, items))
    if classes == {tuple}:
        classes = set(map(type, itertools.chain.from_iterable(items)))
    return classes <= SCALARS


def _digest_of_items(items: Iterable[Any], is_skipped: IsSkipped) -> int:
    batches = itertools.batched(items, ITEMS_AT_ONCE)
    return hash(tuple(ObjectHasher(is_skipped).digest(batch) for batch in batches))


class DistantWatch:
    """Detects changes in the objects at which a baseline's walk has stopped, and in all that they contain.

    Attributes:
        things: these objects, by their ids.
        changed: the ids of those that have changed.
    """

    def __init__(self, things: Mapping[int, Any], is_skipped: IsSkipped) -> None:
        self.things = dict(things)
        self.changed: dict[int, None] = {}
        self._first: dict[int, int] | None = None
        self._is_skipped = is_skipped

    def read(self) -> None:
        """Looks for further changes."""
        found = self._digests()
        if self._first is None:
            self._first = found
        self.changed |= {key: None for key, digest in found.items() if digest != self._first[key]}

    def _digests(self) -> dict[int, int]:
        # With a hasher for each, what they have in common would be read many times.
        hasher = ObjectHasher(self._is_skipped)
        return {
            key: hasher.digest([kinds.contents(thing, part) for part in kinds.container_kinds(type(thing))])
            for key, thing in self.things.items()
        }


Watch = DataWatch | LongWatch | OpaqueWatch


def read_digest(watch: Watch) -> None:
    """Looks for a change in all of an object's content. The first digest is only recorded."""
    if isinstance(watch, LongWatch):
        watch.read_items()
        watch.has_changed = watch.has_changed or not watch.digest()
    elif not watch.has_changed and (digest := watch.digest()) is not None:
        watch.first_digest = digest if watch.first_digest is None else watch.first_digest
        watch.has_changed = digest != watch.first_digest


class Watches:
    """The watches of one baseline. Once an object has changed, it always counts as changed.

    Attributes:
        all: the watches of single objects, by their ids.
        distant: those of the objects at which the walk has stopped.
    """

    def __init__(self) -> None:
        self.all: dict[int, Watch] = {}
        self.distant: list[DistantWatch] = []

    def drop(self, ids: Iterable[int]) -> None:
        """Stops watching the objects with these ids, because they are saved elsewhere."""
        for number in ids:
            self.all.pop(number, None)
            for watch in self.distant:
                watch.things.pop(number, None)

    def note_change(self, number: int) -> None:
        """Makes the object with this id count as changed, because a restore has written to it."""
        if number in self.all:
            self.all[number].has_changed = True
        for watch in self.distant:
            if number in watch.things:
                watch.changed[number] = None

    def read_digests(self, largest: float = math.inf) -> None:
        """Compares the digests of unchanged objects of up to ``largest`` bytes."""
        for watch in self.all.values():
            if _size_of(watch.get()) <= largest:
                read_digest(watch)
        for distant in self.distant if largest == math.inf else ():
            distant.read()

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


def _size_of(thing: Any) -> float:
    is_flat = isinstance(thing, torch.Tensor) or (isinstance(thing, np.ndarray) and not thing.dtype.hasobject)
    return thing.nbytes if is_flat and kinds.kind_of(thing) is kinds.Kind.DATA else math.inf
