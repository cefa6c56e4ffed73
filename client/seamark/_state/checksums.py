"""Checksums of tensors, each computed on its own device.

A `Content` stands for a tensor, so a sum of the values would not do: two permutations have the same. It is `hash_bytes`
of the memory. A GPU computes a weighted sum for each row of 4 kB instead, and the processor hashes these sums.

`checksum` is such a weak sum, for comparisons across devices: a processor takes 3 to 8 times as long with the weights.
"""

from __future__ import annotations

import ctypes
import functools
import threading
from collections.abc import Iterable, Iterator
from typing import NamedTuple

import torch
import xxhash

from seamark._state.encoding import bytes_of, dense, pack
from seamark._torch import gpu
from seamark._torch.tensors import local

ROW_WORDS = 1024
ROW_BYTES = 4 * ROW_WORDS
CACHED_BYTES = 64 << 10
"""The processor hashes so much after copying it, while it is still in the cache."""
PIECE_BYTES = 32 << 20
"""A GPU works on so much at a time, and needs twice that for the products."""
SMALL_BYTES = 2 << 20
"""The processor works on so much at a time. Smaller pieces are joined, which takes less time than their own kernels."""

_as_memoryview = ctypes.PYFUNCTYPE(ctypes.py_object, ctypes.c_void_p, ctypes.c_ssize_t, ctypes.c_int)(
    ("PyMemoryView_FromMemory", ctypes.pythonapi)
)
_WRITABLE = 0x200

hash_bytes = xxhash.xxh3_64_intdigest


class Content(NamedTuple):
    """Stands for the bytes of a tensor. ``from_gpu`` says how the checksum is computed."""

    size: int
    checksum: int
    from_gpu: bool = False


def content_of(tensor: torch.Tensor) -> Content:
    """That of a tensor on any device. It waits for a GPU."""
    tensor = dense(tensor)
    if tensor.is_cuda and tensor.numel():
        return content_of_sums(tensor.nbytes, row_sums([tensor]).cpu())
    return Content(tensor.nbytes, _hash(tensor.cpu()))


def copy_and_hash(tensor: torch.Tensor, address: int) -> Content:
    """Copies a `dense` tensor of the host to this address, and returns its content."""
    source, target = _memory_at(tensor.data_ptr(), tensor.nbytes), _memory_at(address, tensor.nbytes)
    checksum = xxhash.xxh3_64()
    for start in range(0, len(source), CACHED_BYTES):
        target[start : start + CACHED_BYTES] = piece = source[start : start + CACHED_BYTES]
        checksum.update(piece)
    return Content(len(source), checksum.intdigest())


def matches(data: torch.Tensor, content: Content) -> bool:
    """Whether these bytes in the host's memory have this content."""
    if not content.from_gpu:
        return content_of(data) == content
    # Another thread would delay the training. And the current device may be one on which this rank does not work.
    if threading.current_thread() is threading.main_thread() and (device := gpu.own()) is not None:
        sums = row_sums(piece.cuda(device) for piece in data.split(PIECE_BYTES))
    else:
        sums = row_sums([data])
    return content_of_sums(len(data), sums.cpu()) == content


def row_sums(tensors: Iterable[torch.Tensor]) -> torch.Tensor:
    """The first half of a GPU's checksums, on the device of these tensors. Each one begins a new row."""
    # With words of 64 bits, two changes of the highest bit would cancel, as in the negative of a tensor.
    sums = [(rows.view(torch.int32).view(-1, ROW_WORDS) * _weights(rows.device)).sum(1) for rows in _pieces(tensors)]
    return sums[0] if len(sums) == 1 else torch.cat(sums)


def rows_in(size: int) -> int:
    """How many sums a tensor of so many bytes has."""
    return -(-size // ROW_BYTES)


def _pieces(tensors: Iterable[torch.Tensor]) -> Iterator[torch.Tensor]:
    """The bytes of the tensors in whole rows, filled up with zeros."""
    parts: list[torch.Tensor] = []
    size = 0
    for tensor in tensors:
        data, most = bytes_of(tensor), PIECE_BYTES if tensor.is_cuda else SMALL_BYTES
        for part in data.split(most) if tensor.nbytes > most else [data]:
            parts.append(part)
            if missing := -part.nbytes % ROW_BYTES:
                parts.append(_zeros(part.device)[:missing])
            size += part.nbytes + missing
            if size >= SMALL_BYTES:
                yield _joined(parts)
                parts, size = [], 0
    if parts:
        yield _joined(parts)


def _joined(parts: list[torch.Tensor]) -> torch.Tensor:
    """Only bytes that begin at a multiple of 4 can be viewed as words."""
    return parts[0] if len(parts) == 1 and not parts[0].storage_offset() % 4 else torch.cat(parts)


def content_of_sums(size: int, sums: torch.Tensor) -> Content:
    """The second half, from `row_sums` in the host's memory."""
    return Content(size, _hash(sums), from_gpu=True)


def _hash(tensor: torch.Tensor) -> int:
    return hash_bytes(_memory_at(tensor.data_ptr(), tensor.nbytes))


def _memory_at(address: int, size: int) -> memoryview:
    # Tensor.numpy() would forbid the script to resize the tensor later.
    memory: memoryview = _as_memoryview(address, size, _WRITABLE) if size else memoryview(b"")
    return memory


@functools.cache
def _zeros(device: torch.device) -> torch.Tensor:
    # A copy from the host is complete when it returns, so any stream may use it.
    return torch.zeros(ROW_BYTES, dtype=torch.uint8, device="cpu").to(device)


@functools.cache
def _weights(device: torch.device) -> torch.Tensor:
    odd = [hash_bytes(b"%d" % number) >> 1 | 1 for number in range(ROW_WORDS)]
    return torch.tensor(odd, dtype=torch.int64, device=device)


def checksum(tensor: torch.Tensor) -> int:
    """The sum of the 64-bit words, which is equal for equal bits on any device and in any memory format.

    It is 0 for an empty tensor and for zeros, on which callers rely. Checkpoints have it for frozen weights.
    """
    if not tensor.numel():
        return 0
    data, whole = bytes_of(tensor), tensor.nbytes // 8 * 8
    words = data[:whole].clone() if data.storage_offset() % 8 else data[:whole]
    rest = int(data[whole:].sum()) if tensor.nbytes % 8 else 0
    return (int(words.view(torch.int64).sum()) + rest) % 2**62


def hash_of(state: object) -> str:
    """Equal for equal states, also in other processes."""
    skeleton, tensors = pack(local(state) if isinstance(state, torch.Tensor) else state)
    return repr((skeleton, [checksum(tensor) for tensor in tensors]))
