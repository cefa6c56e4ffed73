"""Serializes a state to bytes. Both formats are stored, and loading them runs no arbitrary code.

`pack` gives a *skeleton* in msgpack, and leaves the tensors where they are. A state consists of tensors and builtin
values: None, bool, int, float, str, bytes, list, tuple, dict and OrderedDict with str or int keys. The skeleton is the
state with each tensor replaced by its type and shape. Each value comes back with its type; tensors come back on the
CPU, contiguous and without gradient, and a tensor with two names comes back as two tensors.

`to_bytes` copies a small state with its tensors, several times in each step. It uses pickle, which is over ten times
as fast for a long list of dicts. It also takes sets and other keys, and tensors return to the GPU.
"""

from __future__ import annotations

import io
import json
import math
import pickle
import sys
from collections import OrderedDict
from collections.abc import Callable, Iterator
from typing import Any

import msgpack
import msgspec
import numpy as np
import torch

from seamark._base.secret_texts import MARK
from seamark._state.skeletons import DEPTH_LIMIT, DICT, INT, LIST, ORDERED, TENSOR, TUPLE, HealingError, read_skeleton
from seamark._state.withheld import SECRETS, resolved
from seamark._torch import gpu
from seamark._torch.names import STATE_METADATA
from seamark._torch.tensors import is_sharded, is_wrapper

HEADER_LIMIT = 32 << 20
"""The maximum size in bytes of a skeleton that one replica group sends to another."""
DIMENSIONS_LIMIT = 64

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
"""Maps an element size to the dtype used to copy raw bits, because some kernels do not support all dtypes."""


_SCALARS = {type(None), bool, float, str, bytes}


def pack(state: object) -> tuple[bytes, list[torch.Tensor]]:
    """Splits a state into its msgpack skeleton and its tensors, which are not copied.

    Raises:
        TypeError: the state has something other than tensors and builtins, or is nested too deeply. The message gives
            the path of the value.
    """
    packer = _Packer()
    converted = packer.convert(state)
    try:
        # It gives the same bytes, several times as fast.
        skeleton = msgspec.msgpack.encode(converted)
    except UnicodeEncodeError:
        skeleton = msgpack.packb(converted, unicode_errors="surrogatepass")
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
        if kind not in (list, tuple, dict, OrderedDict):
            if is_wrapper(value) and not is_sharded(value):
                advice = "only an importable subclass with __tensor_flatten__ can be saved, and without a gradient"
                raise self._error(_type_name(kind), advice)
            if isinstance(value, torch.Tensor):
                raise self._error(_type_name(kind), "make it a plain tensor, as `detach` does with a parameter")
            raise self._error(_type_name(kind), "send tensors and plain data only")
        if len(self._path) == DEPTH_LIMIT:
            raise self._error("nested too deeply", f"{DEPTH_LIMIT} levels are allowed, and no cycle")
        if kind is dict or kind is OrderedDict:
            return self._mapping(value)  # type: ignore[arg-type]
        return [LIST if kind is list else TUPLE, *self._items(value)]  # type: ignore[arg-type]

    def _items(self, items: list[object] | tuple[object, ...]) -> list[object]:
        # A snapshot packs histories and the states of generators in each step, so these need no call for each item.
        kinds = set(map(type, items))
        if kinds <= _SCALARS or (kinds == {int} and min(items) >= -(2**63) and max(items) < 2**64):  # type: ignore
            return list(items)
        converted = list(items)
        self._path.append(0)
        for index, item in enumerate(converted):
            if type(item) not in _SCALARS:
                self._path[-1] = index
                converted[index] = self.convert(item)
        self._path.pop()
        return converted

    def _mapping(self, mapping: dict[object, object]) -> list[object]:
        converted: list[object] = [DICT]
        if type(mapping) is OrderedDict:
            self._path.append(STATE_METADATA)
            converted = [ORDERED, self.convert(getattr(mapping, STATE_METADATA, None))]
            self._path.pop()
        self._path.append("")
        for key, item in mapping.items():
            if type(key) is not str and type(key) is not int:
                self._path.pop()
                raise self._error(f"a dict with a key of type {_type_name(type(key))}", "keys are str or int")
            self._path[-1] = key
            packed_key = _packed_int(key) if type(key) is int else key
            converted += (packed_key, item if type(item) in _SCALARS else self.convert(item))
        self._path.pop()
        return converted

    def _tensor(self, tensor: torch.Tensor) -> list[object]:
        dtype = str(tensor.dtype).removeprefix("torch.")
        is_strided = tensor.layout is torch.strided and not tensor.is_nested
        if not is_strided or tensor.device.type == "meta" or dtype not in DTYPES:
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
    """Rebuilds a state from its skeleton. ``fill`` is called on each new tensor, in order, to fill in its data.

    Raises:
        HealingError: these bytes are not a skeleton, or there is too little memory.
    """

    def tensor_of(description: list[Any]) -> torch.Tensor:
        tensor = _allocated(description)
        fill(tensor)
        return tensor

    return read_skeleton(skeleton, tensor_of)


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


def is_dense(tensor: torch.Tensor) -> bool:
    """Whether ``tensor`` is contiguous and has no pending conjugation or negation."""
    return bool(tensor.is_contiguous() and not tensor.is_conj() and not tensor.is_neg())


def dense(tensor: torch.Tensor) -> torch.Tensor:
    """Returns ``tensor`` if it `is_dense`, and otherwise a contiguous copy with conjugation and negation resolved."""
    return tensor if is_dense(tensor) else tensor.resolve_conj().resolve_neg().contiguous()


def bytes_of(tensor: torch.Tensor) -> torch.Tensor:
    """Returns a tensor's bytes as a flat uint8 tensor on the same device. A `dense` tensor is not copied."""
    return dense(tensor).as_strided((tensor.numel(),), (1,)).view(torch.uint8)


def host_pieces(tensor: torch.Tensor, size: int) -> Iterator[torch.Tensor]:
    """Copies a tensor's bytes to the host in chunks of ``size`` bytes, without allocating memory on its GPU."""
    if not is_dense(tensor):
        shape, strides = tensor.shape, tensor.stride()
        span = 1 + sum((length - 1) * stride for length, stride in zip(shape, strides, strict=True))
        tensor = tensor.as_strided((span,), (1,)).cpu().as_strided(shape, strides)
    return (piece.cpu() for piece in bytes_of(tensor).split(size))


def memory_of(tensor: torch.Tensor) -> memoryview:
    """Returns a tensor's bytes as a view of host memory. A `dense` CPU tensor is not copied."""
    bits = tensor.resolve_conj().resolve_neg().view(CARRIERS[tensor.itemsize])
    return memoryview(bytes_of(bits.cpu()).numpy())


def _packed_int(value: int) -> object:
    if -(2**63) <= value < 2**64:
        return value
    return [INT, value.to_bytes(value.bit_length() // 8 + 1, signed=True)]


def _type_name(kind: type) -> str:
    return kind.__qualname__ if kind.__module__ == "builtins" else f"{kind.__module__}.{kind.__qualname__}"


def to_bytes(state: object, limit: int = sys.maxsize) -> bytes:
    """Serializes a small state deterministically, and without its secrets (see ``withheld``).

    Raises:
        NotCopied: the state is unsupported, or over ``limit`` bytes.
    """
    file = io.BytesIO()
    _Writer(file, limit).dump(state)
    if any(map(file.getvalue().__contains__, SECRETS.encoded)):
        file = io.BytesIO()
        _Writer(file, limit).dump(SECRETS.referred(state))
    if file.tell() > limit:
        raise NotCopied
    return file.getvalue()


def from_bytes(data: bytes) -> Any:
    """Deserializes the output of `to_bytes`.

    The data may come from a file, so it can only call the functions that `_Writer` emits.
    """
    state = _Reader(io.BytesIO(data)).load()
    return resolved(state) if MARK.encode() in data else state


class NotCopied(Exception):
    """Raised when a state is too large to copy, is sharded, or contains objects other than tensors and builtins."""


def _tensor(dtype: str, shape: tuple[int, ...], place: int, data: bytes) -> torch.Tensor:
    tensor = torch.empty(shape, dtype=DTYPES[dtype], device="cpu")
    memory_of(tensor)[:] = data
    return tensor.to(gpu.device_at(place))


def _same(value: object) -> object:
    return value


class _Writer(pickle.Pickler):
    def __init__(self, file: io.BytesIO, limit: int) -> None:
        super().__init__(file, protocol=4)
        # Otherwise the bytes would depend on which equal strings are the same object.
        self.fast = True
        self._room = limit

    def reducer_override(self, value: Any) -> Any:
        """Pickles tensors, NumPy scalars and container subclasses as plain data.

        Pickle calls this for everything except builtin numbers, strings and containers.
        """
        if value is _tensor or value is _same:
            return NotImplemented
        is_plain = isinstance(value, torch.Tensor) and not is_sharded(value) and not is_wrapper(value)
        if is_plain and value.layout is torch.strided:
            self._room -= value.nbytes
            if self._room >= 0:
                data, place = bytes(memory_of(value.detach())), gpu.place_of(value.device)
                return _tensor, (str(value.dtype).removeprefix("torch."), tuple(value.shape), place, data)
        if isinstance(value, np.generic):
            return _same, (value.item(),)
        for kind in (dict, list, tuple):
            if isinstance(value, kind):
                return _same, (kind(value),)
        raise NotCopied


class _Reader(pickle.Unpickler):
    def find_class(self, module: str, name: str) -> Any:
        """Resolves the two allowed functions by their names alone, so that their module can be renamed."""
        return {"_tensor": _tensor, "_same": _same}[name]
