"""How a state becomes bytes: a *skeleton* in msgpack, and the memory of its tensors.

A state consists of tensors and plain data: None, bool, int, float, str, bytes, list, tuple, dict and OrderedDict with
str or int keys. The skeleton is the state with each tensor replaced by its type and shape. Nothing is pickled, so no
received code runs. Each value comes back with its type; tensors come back on the CPU, contiguous and without gradient,
and a tensor with two names comes back as two tensors.
"""

from __future__ import annotations

import json
import math
from collections import OrderedDict
from collections.abc import Callable
from typing import Any

import msgpack
import torch

HEADER_LIMIT = 32 << 20
"""Bytes of the largest skeleton."""
DEPTH_LIMIT = 100
DIMENSIONS_LIMIT = 64

# The first element of every array in a skeleton.
LIST, TUPLE, DICT, ORDERED, INT, TENSOR = range(6)

DTYPES: dict[str, torch.dtype] = {
    str(dtype).removeprefix("torch."): dtype
    for dtype in vars(torch).values()
    if isinstance(dtype, torch.dtype) and not str(dtype).startswith("torch.q")  # a quantized tensor has more than bytes
}
CARRIERS: dict[int, torch.dtype] = {
    1: torch.uint8,
    2: torch.int16,
    4: torch.int32,
    8: torch.int64,
    16: torch.complex128,
}
"""By size, the type as which the bits of a tensor are copied: some kernels lack some types."""


_SCALARS = {type(None), bool, float, str, bytes}


class HealingError(RuntimeError):
    """A state could not be fetched; the message says from where, and why. The caller keeps its own state."""


def pack(state: object) -> tuple[bytes, list[torch.Tensor]]:
    """The skeleton of a state, and its tensors, which are not copied.

    Raises:
        TypeError: the state has something other than tensors and plain data, or is nested too deeply; with its path.
        ValueError: the plain data takes more than `HEADER_LIMIT` bytes.
    """
    packer = _Packer()
    skeleton: bytes = msgpack.packb(packer.convert(state), unicode_errors="surrogatepass")
    if len(skeleton) > HEADER_LIMIT:
        raise ValueError(
            f"the plain data of the state takes {len(skeleton)} bytes, {HEADER_LIMIT} are allowed: put what is large "
            "into tensors"
        )
    return skeleton, packer.tensors


class _Packer:
    """Converts a state to what msgpack knows: scalars, and arrays whose first element tells their type."""

    def __init__(self) -> None:
        self.tensors: list[torch.Tensor] = []
        self._path: list[str | int] = []

    def convert(self, value: object) -> object:
        kind = type(value)
        if kind in _SCALARS:
            return value
        if kind is int:
            return _packed_int(value)  # type: ignore[arg-type]
        if kind is torch.Tensor:
            return self._tensor(value)
        if isinstance(value, torch.Tensor):
            raise self._error(_type_name(kind), "make it a plain tensor, as `detach` does with a parameter")
        if kind not in (list, tuple, dict, OrderedDict):
            raise self._error(_type_name(kind), "send tensors and plain data only")
        if len(self._path) == DEPTH_LIMIT:
            raise self._error("nested too deeply", f"{DEPTH_LIMIT} levels are allowed, and no cycle")
        if isinstance(value, dict):
            return self._mapping(value)
        return [LIST if kind is list else TUPLE, *self._items(value)]  # type: ignore[arg-type]

    def _items(self, items: list[object] | tuple[object, ...]) -> list[object]:
        # A snapshot packs histories and the states of generators in each step, so these need no call for each item.
        kinds = set(map(type, items))
        if kinds <= _SCALARS or (kinds == {int} and min(items) >= -(2**63) and max(items) < 2**64):  # type: ignore
            return list(items)
        converted = []
        self._path.append(0)
        for index, item in enumerate(items):
            self._path[-1] = index
            converted.append(self.convert(item))
        self._path.pop()
        return converted

    def _mapping(self, mapping: dict[object, object]) -> list[object]:
        converted: list[object] = [DICT]
        if type(mapping) is OrderedDict:
            # `Module.state_dict` keeps version numbers there, which `load_state_dict` reads.
            self._path.append("_metadata")
            converted = [ORDERED, self.convert(getattr(mapping, "_metadata", None))]
            self._path.pop()
        self._path.append("")
        for key, item in mapping.items():
            if type(key) is not str and type(key) is not int:
                self._path.pop()
                raise self._error(f"a dict with a key of type {_type_name(type(key))}", "keys are str or int")
            self._path[-1] = key
            converted += (_packed_int(key) if type(key) is int else key, self.convert(item))
        self._path.pop()
        return converted

    def _tensor(self, tensor: torch.Tensor) -> list[object]:
        dtype = str(tensor.dtype).removeprefix("torch.")
        dense = tensor.layout is torch.strided and not tensor.is_nested
        if not dense or tensor.device.type == "meta" or dtype not in DTYPES:
            layout = "nested" if tensor.is_nested else str(tensor.layout)
            raise self._error(f"a {layout} tensor of {tensor.dtype} on {tensor.device}", "send a dense one")
        if tensor.dim() > DIMENSIONS_LIMIT:
            raise self._error(f"a tensor of {tensor.dim()} dimensions", f"{DIMENSIONS_LIMIT} are allowed")
        self.tensors.append(tensor.detach())
        return [TENSOR, dtype, *tensor.shape]

    def _error(self, what: str, advice: str) -> TypeError:
        keys = [key if isinstance(key, int) else json.dumps(key[:80], ensure_ascii=False) for key in self._path]
        return TypeError(f"state{''.join(f'[{key}]' for key in keys)} is {what}: {advice}")


def unpack(skeleton: bytes | bytearray, fill: Callable[[torch.Tensor], None]) -> object:
    """The state of a skeleton. `fill` receives the content of each tensor, in order.

    Raises:
        HealingError: these bytes are not a skeleton, or there is too little memory.
    """
    try:
        packed = msgpack.unpackb(
            skeleton, raw=False, unicode_errors="surrogatepass", use_list=False, max_map_len=0, max_ext_len=0
        )
    except (ValueError, RecursionError, msgpack.UnpackException) as error:
        raise HealingError(f"the skeleton is not msgpack ({error})") from None
    return _restored(packed, fill, 0)


def _restored(packed: Any, fill: Callable[[torch.Tensor], None], depth: int) -> object:
    if packed is None or type(packed) in (bool, int, float, str, bytes):
        return packed
    if type(packed) is not tuple or not packed or depth > DEPTH_LIMIT:
        raise HealingError("the skeleton has something that is no value")
    tag, *rest = packed
    if tag == INT and len(rest) == 1 and type(rest[0]) is bytes:
        return int.from_bytes(rest[0], signed=True)
    if tag == TENSOR:
        tensor = _allocated(rest)
        fill(tensor)
        return tensor
    if tag in (LIST, TUPLE):
        items = [_restored(item, fill, depth + 1) for item in rest]
        return items if tag == LIST else tuple(items)
    if tag == DICT:
        return _filled({}, rest, fill, depth)
    if tag == ORDERED and rest:
        ordered: OrderedDict[object, object] = OrderedDict()
        metadata = _restored(rest[0], fill, depth + 1)
        if metadata is not None:
            ordered._metadata = metadata  # type: ignore[attr-defined]
        return _filled(ordered, rest[1:], fill, depth)
    raise HealingError("the skeleton has an array that is no value")


def _filled(
    mapping: dict[object, object], rest: list[Any], fill: Callable[[torch.Tensor], None], depth: int
) -> dict[object, object]:
    if len(rest) % 2:
        raise HealingError("the skeleton has a key without a value")
    for key, item in zip(rest[::2], rest[1::2], strict=True):
        restored = _restored(key, fill, depth + 1)
        if type(restored) not in (str, int) or restored in mapping:
            raise HealingError("the skeleton has a key that is invalid, or twice")
        mapping[restored] = _restored(item, fill, depth + 1)
    return mapping


def _allocated(description: list[Any]) -> torch.Tensor:
    """An empty tensor with the type and shape from a skeleton."""
    dtype = DTYPES.get(description[0]) if description and type(description[0]) is str else None
    shape = description[1:]
    if dtype is None or len(shape) > DIMENSIONS_LIMIT or any(type(size) is not int or size < 0 for size in shape):
        raise HealingError("the skeleton has a tensor of unknown type or shape")
    # A large size does harm even beside a 0, because torch computes the strides as products of sizes.
    if math.prod(max(size, 1) for size in shape) * dtype.itemsize >= 2**62:
        raise HealingError("the skeleton has a tensor larger than any memory")
    try:
        return torch.empty(shape, dtype=dtype, device="cpu")
    except (RuntimeError, MemoryError):
        raise HealingError(f"there is no memory for a tensor of {dtype} with the shape {tuple(shape)}") from None


def on_cpu(tensor: torch.Tensor) -> torch.Tensor:
    """The same tensor, or a contiguous copy of its bits on the CPU."""
    if tensor.is_complex():
        tensor = tensor.resolve_conj()
    return tensor.resolve_neg().view(CARRIERS[tensor.itemsize]).cpu().contiguous()


def memory_of(tensor: torch.Tensor) -> memoryview:
    """The bytes of a contiguous tensor on the CPU."""
    return memoryview(tensor.view(-1).view(torch.uint8).numpy())


def _packed_int(value: int) -> object:
    if -(2**63) <= value < 2**64:
        return value
    return [INT, value.to_bytes(value.bit_length() // 8 + 1, signed=True)]


def _type_name(kind: type) -> str:
    return kind.__qualname__ if kind.__module__ == "builtins" else f"{kind.__module__}.{kind.__qualname__}"
