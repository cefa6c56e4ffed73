"""Checksums of tensors, each computed on the tensor's device.

A `Content` identifies a tensor, so a plain sum is not enough: permutations have the same sum. On the CPU, the checksum
is `hash_bytes` of the memory. A GPU instead computes a weighted sum for each 4 kB row, and the CPU hashes these sums.
Saved snapshots contain both kinds, so neither algorithm may change.

`checksum` is a plain, weaker sum for comparisons across devices: on a CPU, the weighted sum takes 3 to 8 times as long.
"""

from __future__ import annotations

import contextlib
import ctypes
import functools
import threading
from collections.abc import Iterable, Iterator

import torch
import xxhash

from seamark._state.encoding import bytes_of, dense, host_pieces, pack
from seamark._state.schema import Content
from seamark._torch import gpu
from seamark._torch.tensors import is_wrapper, local, readable_parts

ROW_WORDS = 1024
ROW_BYTES = 4 * ROW_WORDS
PIECE_BYTES = 32 << 20
"""The number of bytes checksummed at a time on a GPU. The intermediate products need twice as much memory."""
HOST_PIECE_BYTES = 2 << 20
"""The number of bytes checksummed at a time on the CPU, small enough to stay in its cache."""

_as_memoryview = ctypes.PYFUNCTYPE(ctypes.py_object, ctypes.c_void_p, ctypes.c_ssize_t, ctypes.c_int)(
    ("PyMemoryView_FromMemory", ctypes.pythonapi)
)
_WRITABLE = 0x200
_ALL_MEMORY: memoryview = _as_memoryview(1, 1 << 62, _WRITABLE)
"""A view of the address space from address 1. Slicing it is five times as fast as creating a new view."""

hash_bytes = xxhash.xxh3_64_intdigest


def content_of(tensor: torch.Tensor) -> Content:
    """Returns the size and checksum of a tensor on any device. Synchronizes with the GPU for a CUDA tensor."""
    if not (tensor.is_cuda and tensor.numel()):
        return Content(tensor.nbytes, _hash(dense(tensor).cpu()))
    with contextlib.suppress(torch.OutOfMemoryError):
        return content_of_sums(tensor.nbytes, row_sums(tensor).cpu())
    return content_of_sums(tensor.nbytes, torch.cat([*map(row_sums, host_pieces(tensor, PIECE_BYTES))]))


def matches(data: torch.Tensor, content: Content) -> bool:
    """Whether the bytes ``data`` in host memory have the size and checksum given by ``content``."""
    if not content.from_gpu:
        return content_of(data) == content
    # Another thread would delay the training. And the current device may be one on which this rank does not work.
    if threading.current_thread() is threading.main_thread() and (device := gpu.own()) is not None:
        with contextlib.suppress(torch.OutOfMemoryError):
            sums = torch.cat([row_sums(piece.cuda(device)) for piece in data.split(PIECE_BYTES)])
            return content_of_sums(len(data), sums.cpu()) == content
    return content_of_sums(len(data), row_sums(data)) == content


def row_sums(tensor: torch.Tensor) -> torch.Tensor:
    """Computes the weighted row sums, the first stage of a GPU checksum, on the tensor's device."""
    size = PIECE_BYTES if tensor.is_cuda else HOST_PIECE_BYTES
    return torch.cat([sums_of_piece(joined(parts)) for parts in pieces([tensor], size)])


def sums_of_piece(piece: torch.Tensor) -> torch.Tensor:
    """Returns the weighted row sums, the first stage of a GPU checksum, for bytes that fill whole rows."""
    # With words of 64 bits, two changes of the highest bit would cancel, as in the negative of a tensor.
    return (piece.view(torch.int32).view(-1, ROW_WORDS) * _weights(piece.device)).sum(1)


def pieces(tensors: Iterable[torch.Tensor], size: int) -> Iterator[list[torch.Tensor]]:
    """Splits the tensors' bytes into chunks of at most ``size`` bytes, and yields each as a list of parts.

    Each tensor is zero-padded to whole rows.
    """
    parts: list[torch.Tensor] = []
    room = size
    for tensor in tensors:
        data, left = bytes_of(tensor), tensor.nbytes
        while left > room:
            yield [*parts, data[:room]] if room else parts
            data, left, parts, room = data[room:], left - room, [], size
        parts.append(data)
        if missing := -left % ROW_BYTES:
            parts.append(_zeros(data.device, missing))
        room -= left + missing
    if parts:
        yield parts


def joined(parts: list[torch.Tensor]) -> torch.Tensor:
    """Joins the parts of a chunk into one tensor, aligned to 4 bytes so that it can be viewed as int32."""
    return parts[0] if len(parts) == 1 and not parts[0].storage_offset() % 4 else torch.cat(parts)


def rows_in(size: int) -> int:
    """Returns the number of row sums for a tensor of ``size`` bytes."""
    return -(-size // ROW_BYTES)


def content_of_sums(size: int, sums: torch.Tensor) -> Content:
    """Completes a GPU checksum by hashing the result of `row_sums`, which must be in host memory."""
    return Content(size, _hash(sums), from_gpu=True)


def _hash(tensor: torch.Tensor) -> int:
    return hash_bytes(memory_at(tensor.data_ptr(), tensor.nbytes))


def memory_at(address: int, size: int) -> memoryview:
    """Returns a view of ``size`` bytes of host memory at ``address``.

    ``Tensor.numpy`` is avoided because it would prevent the script from resizing the tensor later.
    """
    return _ALL_MEMORY[address - 1 : address - 1 + size]


@functools.cache
def _zeros(device: torch.device, size: int) -> torch.Tensor:
    # A copy from the host is complete when it returns, so any stream may use it.
    is_part = size < ROW_BYTES
    return (
        _zeros(device, ROW_BYTES)[:size] if is_part else torch.zeros(size, dtype=torch.uint8, device="cpu").to(device)
    )


@functools.cache
def _weights(device: torch.device) -> torch.Tensor:
    odd = [hash_bytes(b"%d" % number) >> 1 | 1 for number in range(ROW_WORDS)]
    return torch.tensor(odd, dtype=torch.int64, device=device)


def checksum(tensor: torch.Tensor) -> int:
    """Returns the sum of a tensor's 64-bit words, independent of its device and memory format.

    Callers rely on the result being 0 for empty and all-zero tensors. Checkpoints store it for frozen weights.
    """
    if is_wrapper(tensor):
        return sum(map(checksum, readable_parts(tensor))) % 2**62
    if not tensor.numel():
        return 0
    data, whole = bytes_of(tensor), tensor.nbytes // 8 * 8
    words = data[:whole].clone() if data.storage_offset() % 8 else data[:whole]
    rest = int(data[whole:].sum()) if tensor.nbytes % 8 else 0
    return (int(words.view(torch.int64).sum()) + rest) % 2**62


def hash_of(state: object) -> str:
    """Returns a fingerprint of ``state`` that can be compared across processes."""
    skeleton, tensors = pack(local(state) if isinstance(state, torch.Tensor) else state)
    return repr((skeleton, [checksum(tensor) for tensor in tensors]))
