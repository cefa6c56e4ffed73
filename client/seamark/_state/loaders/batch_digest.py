"""Computes a checksum that identifies a batch across processes."""

from __future__ import annotations

import contextlib
import ctypes
import sys
import zlib
from collections.abc import Iterator, Mapping, Sequence
from typing import Any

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
        contents = _contents(value)
        # Few enough that each has room for contents of its own.
        contents = contents[:: len(contents) // max(room // 8, 8) + 1]
        for item in contents:
            yield from _pieces(item, (room - 1) // len(contents), reads_gpus)


def _contents(value: Any) -> Sequence[Any]:
    if isinstance(value, list | tuple):
        return value
    named = value if isinstance(value, Mapping) else getattr(value, "__dict__", {})
    # To format a tensor takes long, and waits for its GPU.
    return [named[key] for key in sorted(named, key=lambda key: "" if isinstance(key, torch.Tensor) else str(key))]


def _stride(size: int) -> int:
    # An even one would often meet the same column of each row.
    return size // ELEMENTS | 1
