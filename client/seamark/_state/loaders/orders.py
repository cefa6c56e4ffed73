"""Saves the lists of indices that a sampler or a stream shuffles in place, so that each pass builds on the last."""

from __future__ import annotations

import contextlib
import copy
import weakref
from collections.abc import Iterable, Iterator, Mapping
from typing import Any, NamedTuple

import numpy as np
import torch

from seamark._base.ladder import Obstacle, Rung
from seamark._state.encoding import NotCopied, from_bytes, to_bytes
from seamark._state.known_losses import note_obstacle
from seamark._state.loaders.batch_digest import digest_of_batch
from seamark._state.loaders.counters import parts_of_loader
from seamark._state.variables.kinds import attributes_of

LARGE_BYTES = 8 << 20
"""The size above which an attribute is only packed once a sample of it has changed. It may be a stream's whole data."""

_first: dict[int, dict[str, bytes | int]] = {}
"""Maps the id of each live sampler or stream to its orders when it was first seen. A large one has only a digest."""


class _Order(NamedTuple):
    """An attribute with indices or names: its value, and its packed contents or digest now and at first."""

    value: Any
    now: bytes | int
    first: bytes | int | None


def orders_of(loader: object) -> dict[str, bytes]:
    """Returns the orders in ``loader`` that have changed since they were first seen, keyed by attribute path."""
    return orders_among(parts_of_loader(loader))


def orders_among(parts: Iterable[tuple[str, Any]]) -> dict[str, bytes]:
    """Like `orders_of`, for the parts of a loader that were found already."""
    changed = {}
    for path, order in _orders_in(parts):
        if order.now == order.first:
            continue
        try:
            changed[path] = order.now if isinstance(order.now, bytes) else to_bytes(_plain(order.value))
        except NotCopied:
            note_obstacle(Obstacle(f"loader{path}, which changes from pass to pass", Rung.REPLAY, is_certain=False))
    return changed


def note_first_orders(loader: object) -> None:
    """Records the orders in ``loader`` as the setup has made them. Call it before a restore can change them."""
    for _ in _orders_in(parts_of_loader(loader)):
        pass


def put_back_orders(loader: object, saved: Mapping[str, bytes] | None) -> None:
    """Restores the result of `orders_of` in place, possibly from another process. None changes nothing."""
    if saved is None:
        return
    for path, order in _orders_in(parts_of_loader(loader)):
        wanted = saved.get(path, order.first)
        if isinstance(wanted, bytes) and wanted != order.now:
            _fill(order.value, from_bytes(wanted))


def _orders_in(parts: Iterable[tuple[str, Any]]) -> Iterator[tuple[str, _Order]]:
    """Yields the orders of all iterables among a loader's ``parts`` that are not torch's own, each with its path."""
    for path, part in parts:
        if not hasattr(type(part), "__iter__") or str(type(part).__module__).startswith("torch."):
            continue
        attributes = list(attributes_of(part).items())
        values = {name: value for name, value in attributes if _estimated_bytes(value) is not None}
        now = {name: _packed(value) for name, value in values.items()}
        first = _first_orders(part, now)
        yield from ((f"{path}.{name}", _Order(value, now[name], first.get(name))) for name, value in values.items())


def _first_orders(part: object, now: dict[str, bytes | int]) -> dict[str, bytes | int]:
    if id(part) not in _first:
        with contextlib.suppress(TypeError):  # a list has no weak references, and no attributes
            weakref.finalize(part, _first.pop, id(part), None)
            _first[id(part)] = now
    return _first.get(id(part), now)


def _estimated_bytes(value: Any, depth: int = 0) -> int | None:
    """Returns the size of an order, judging by the first item of each container, or None for any other value."""
    if type(value) is np.ndarray:
        return 4 * len(value) if value.dtype.kind in "iu" and value.ndim == 1 else None
    if type(value) is torch.Tensor:
        is_indices = value.dtype in (torch.int64, torch.int32) and value.dim() == 1 and value.is_cpu
        return 4 * len(value) if is_indices else None
    if type(value) not in (list, dict) or depth > 1:
        return None
    if not value:
        return 0
    first = next(iter(value.values() if type(value) is dict else value))
    if type(value) is list and issubclass(type(first), int | np.integer | str):
        return len(value) * (len(first) if isinstance(first, str) else 4)
    size = _estimated_bytes(first, depth + 1)
    return size and size * len(value)


def _packed(order: Any) -> bytes | int:
    if (_estimated_bytes(order) or 0) <= LARGE_BYTES:
        with contextlib.suppress(NotCopied):
            return to_bytes(_plain(order))
    return digest_of_batch(order)


def _plain(order: Any) -> Any:
    """Replaces the arrays in ``order`` with tensors, which have four bytes per index if that suffices."""
    if type(order) is dict:
        return {key: _plain(item) for key, item in order.items()}
    if _is_nested(order):
        return [_plain(item) for item in order]
    if type(order) is list or _estimated_bytes(order) is None:
        return order
    indices = torch.from_numpy(np.asarray(order).astype(np.int64))
    narrow = indices.int()
    return narrow if narrow.long().equal(indices) else indices


def _is_nested(order: Any) -> bool:
    return type(order) is list and bool(order) and _estimated_bytes(order[0]) is not None


def _fill(order: Any, saved: Any) -> Any:
    """Gives ``order`` the ``saved`` contents, in place if it can take them. Returns the result."""
    if type(order) is np.ndarray and isinstance(saved, torch.Tensor):
        if order.shape != saved.shape or not order.flags.writeable:
            return saved.numpy().astype(order.dtype)
        order[:] = saved.numpy()
    elif type(order) is torch.Tensor and isinstance(saved, torch.Tensor):
        order.data = saved.to(order.dtype)
    elif type(order) is dict and type(saved) is dict:
        items = {key: _fill(order.get(key), item) for key, item in saved.items()}
        order.clear()
        order.update(items)
    elif type(order) is list and type(saved) is list:
        # The first item shows whether the items were lists, arrays or tensors.
        order[:] = [_fill(copy.copy(order[0]), item) for item in saved] if _is_nested(order) else saved
    else:
        return saved
    return order
