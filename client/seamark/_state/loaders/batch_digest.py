"""Computes a checksum that identifies a batch across processes."""

from __future__ import annotations

import contextlib
import ctypes
import math
import sys
import zlib
from collections.abc import Iterator, Mapping, Sequence
from typing import Any, NamedTuple

import torch

from seamark._torch.tensors import has_memory, local

ELEMENTS = 2_048
"""The approximate number of evenly spaced elements hashed per tensor. Hashing all would take as long as a step."""
VALUES = 256
"""The approximate number of values hashed per batch. Each container splits its budget among its items."""


def digest_of_batch(batch: object, *, reads_gpus: bool = True) -> int:
    """Returns a checksum of a sample of the tensors, arrays, numbers and strings in a batch.

    Checkpoints store the result, so the algorithm must not change. Without ``reads_gpus``, only the tensors in host
    memory count, which spares a synchronization.
    """
    digest = 0
    # A batch may be any object of the script, and what can't be read does not count.
    with contextlib.suppress(Exception):
        for piece in _pieces(batch, VALUES, reads_gpus):
            digest = zlib.crc32(piece, digest)
    return digest


class TracedBatch(NamedTuple):
    """The digest of a loop's item.

    Attributes:
        has_data: whether it covers arrays instead of, for example, the number of a step.
        has_floats: whether these have floating-point numbers, which another machine may round otherwise.
    """

    digest: int = 0
    has_data: bool = False
    has_floats: bool = False

    @classmethod
    def of(cls, batch: object) -> TracedBatch:
        """Digests the part of ``batch`` that is in host memory."""
        digest = 0
        has_floats = False
        with contextlib.suppress(Exception):
            for array in _data_in(batch):
                has_floats |= "float" in str(array.dtype)
                for piece in _pieces(array, VALUES, False):
                    digest = zlib.crc32(piece, digest)
        return cls(digest or digest_of_batch(batch, reads_gpus=False), bool(digest), has_floats)


def _data_in(batch: object) -> list[Any]:
    """Returns the tensors and arrays that a batch has in host memory.

    Small vectors are left out, because a time stamp or an id of each sample differs between any two runs.
    """
    arrays = [(array, math.prod(array.shape)) for array in _arrays(batch, VALUES)]
    largest = max((size for _, size in arrays), default=0)
    return [array for array, size in arrays if array.ndim > 1 or size == largest]


def _arrays(value: Any, room: int) -> Iterator[Any]:
    numpy = sys.modules.get("numpy")
    if isinstance(value, torch.Tensor):
        if value.is_cpu and not value.is_nested:
            yield value
    elif numpy and isinstance(value, numpy.ndarray):
        yield value
    elif room > 0 and not isinstance(value, str | bytes | int | float | torch.nn.Module | torch.optim.Optimizer):
        contents = _some_contents(value, room)
        for item in contents:
            yield from _arrays(item, (room - 1) // len(contents))


def _pieces(value: Any, room: int, reads_gpus: bool) -> Iterator[bytes]:
    numpy = sys.modules.get("numpy")
    if isinstance(value, torch.Tensor):
        # Sparse and nested tensors don't give their elements like this, and don't count.
        with contextlib.suppress(RuntimeError, TypeError):
            own = local(value.detach()) if has_memory(value) and (reads_gpus or value.is_cpu) else torch.empty(0)
            some = own.reshape(-1)[:: _stride(own.numel())].cpu().contiguous()
            yield ctypes.string_at(address, some.nbytes) if (address := some.data_ptr()) else b""
    elif numpy and isinstance(value, numpy.ndarray | numpy.generic):
        some = value.reshape(-1)[:: _stride(value.size)]
        yield from _pieces(some.tolist(), room - 1, reads_gpus) if some.dtype.hasobject else [some.tobytes()]
    elif isinstance(value, str | bytes):
        yield repr(value[:: _stride(len(value))]).encode()
    elif isinstance(value, int | float):
        yield repr(value).encode()
    elif room > 0 and not isinstance(value, torch.nn.Module | torch.optim.Optimizer):
        contents = _some_contents(value, room)
        for item in contents:
            yield from _pieces(item, (room - 1) // len(contents), reads_gpus)


def _some_contents(value: Any, room: int) -> Sequence[Any]:
    contents = _contents(value)
    # A dataset may be a subclass of list, whose own methods load samples.
    plain: Any = tuple if isinstance(contents, tuple) else list
    # Few enough that each has room for contents of its own.
    step = plain.__len__(contents) // max(room // 8, 8) + 1
    some: Sequence[Any] = plain.__getitem__(contents, slice(None, None, step))
    return some


def _contents(value: Any) -> Sequence[Any]:
    if isinstance(value, list | tuple):
        return value
    named = value if isinstance(value, Mapping) else getattr(value, "__dict__", {})
    # To format a tensor takes long, and waits for its GPU.
    return [named[key] for key in sorted(named, key=lambda key: "" if isinstance(key, torch.Tensor) else str(key))]


def _stride(size: int) -> int:
    # An even one would often meet the same column of each row.
    return size // ELEMENTS | 1
