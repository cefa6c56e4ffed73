"""Reads the skeletons that ``encoding.pack`` writes. It needs no torch, so that commands start quickly."""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Callable
from typing import Any

import msgpack

from seamark._torch.names import STATE_METADATA

DEPTH_LIMIT = 100

# The first element of every array in a skeleton.
LIST, TUPLE, DICT, ORDERED, INT, TENSOR = range(6)

type TensorMaker = Callable[[list[Any]], object]
"""Returns the object for a tensor, given the name of its type followed by its shape."""


class HealingError(RuntimeError):
    """A state could not be fetched; the message says from where, and why. The caller keeps its own state."""


def read_skeleton(skeleton: bytes | bytearray, tensor_of: TensorMaker = lambda _: None) -> Any:
    """Returns the state in a skeleton. By default, it has None for each tensor.

    Raises:
        HealingError: these bytes are not a skeleton.
    """
    try:
        packed = msgpack.unpackb(
            skeleton, raw=False, unicode_errors="surrogatepass", use_list=False, max_map_len=0, max_ext_len=0
        )
    except (ValueError, RecursionError, msgpack.UnpackException) as error:
        raise HealingError(f"the skeleton is not msgpack ({error})") from None
    return _restored(packed, tensor_of, 0)


def _restored(packed: Any, tensor_of: TensorMaker, depth: int) -> object:
    if packed is None or type(packed) in (bool, int, float, str, bytes):
        return packed
    if type(packed) is not tuple or not packed or depth > DEPTH_LIMIT:
        raise HealingError("the skeleton has something that is no value")
    tag, *rest = packed
    if tag == INT and len(rest) == 1 and type(rest[0]) is bytes:
        return int.from_bytes(rest[0], signed=True)
    if tag == TENSOR:
        return tensor_of(rest)
    if tag in (LIST, TUPLE):
        items = [_restored(item, tensor_of, depth + 1) for item in rest]
        return items if tag == LIST else tuple(items)
    if tag == DICT:
        return _filled({}, rest, tensor_of, depth)
    if tag == ORDERED and rest:
        ordered: OrderedDict[object, object] = OrderedDict()
        metadata = _restored(rest[0], tensor_of, depth + 1)
        if metadata is not None:
            setattr(ordered, STATE_METADATA, metadata)
        return _filled(ordered, rest[1:], tensor_of, depth)
    raise HealingError("the skeleton has an array that is no value")


def _filled(mapping: dict[object, object], rest: list[Any], tensor_of: TensorMaker, depth: int) -> dict[object, object]:
    if len(rest) % 2:
        raise HealingError("the skeleton has a key without a value")
    for key, item in zip(rest[::2], rest[1::2], strict=True):
        restored = _restored(key, tensor_of, depth + 1)
        if type(restored) not in (str, int) or restored in mapping:
            raise HealingError("the skeleton has a key that is invalid, or twice")
        mapping[restored] = _restored(item, tensor_of, depth + 1)
    return mapping
