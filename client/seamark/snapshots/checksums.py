"""Checksums of tensors, each computed on its own device.

They decide whether two ranks have equal tensors, so a sum of the values would not do: two permutations have the same.
A GPU computes a weighted sum for each row of 4 kB, and the processor hashes these sums.
"""

from __future__ import annotations

import ctypes
import functools
import threading
from typing import NamedTuple

import torch
import xxhash

ROW_WORDS = 1024
CACHED_BYTES = 64 << 10
"""The processor hashes so much after copying it, while it is still in the cache."""
PIECE_BYTES = 32 << 20
"""A GPU works on so much at a time, and needs twice that for the products."""

_as_memoryview = ctypes.PYFUNCTYPE(ctypes.py_object, ctypes.c_void_p, ctypes.c_ssize_t, ctypes.c_int)(
    ("PyMemoryView_FromMemory", ctypes.pythonapi)
)
_WRITABLE = 0x200


class Content(NamedTuple):
    """Stands for the bytes of a tensor. ``from_gpu`` says how the checksum is computed."""

    size: int
    checksum: int
    from_gpu: bool = False


def dense(tensor: torch.Tensor) -> torch.Tensor:
    """The same tensor, or a copy whose memory has the values in their order."""
    if tensor.is_contiguous() and not tensor.is_conj() and not tensor.is_neg():
        return tensor
    return tensor.resolve_conj().resolve_neg().contiguous()


def bytes_of(tensor: torch.Tensor) -> torch.Tensor:
    """The memory of a `dense` tensor."""
    return tensor.as_strided((tensor.numel(),), (1,)).view(torch.uint8)


def content_of(tensor: torch.Tensor) -> Content:
    """That of a tensor on any device. It waits for a GPU."""
    tensor = dense(tensor)
    if tensor.is_cuda and tensor.numel():
        return content_of_sums(tensor.nbytes, row_sums(bytes_of(tensor)).cpu())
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
    # Another thread would not know this rank's GPU, and would delay its training.
    uses_gpu = torch.cuda.is_initialized() and threading.current_thread() is threading.main_thread()
    sums = [row_sums(piece.cuda() if uses_gpu else piece) for piece in data.split(PIECE_BYTES)]
    return content_of_sums(len(data), torch.cat(sums).cpu()) == content


def row_sums(data: torch.Tensor) -> torch.Tensor:
    """The first half of a GPU's checksum, on the device of these bytes."""
    sums = []
    for piece in data.split(PIECE_BYTES):
        missing = -len(piece) % (4 * ROW_WORDS)
        if missing or piece.storage_offset() % 4:
            piece = torch.cat([piece, piece.new_zeros(missing)])
        # With words of 64 bits, two changes of the highest bit would cancel, as in the negative of a tensor.
        sums.append((piece.view(torch.int32).view(-1, ROW_WORDS) * _weights(data.device)).sum(1))
    return sums[0] if len(sums) == 1 else torch.cat(sums)


def content_of_sums(size: int, sums: torch.Tensor) -> Content:
    """The second half, from `row_sums` in the host's memory."""
    return Content(size, _hash(sums), from_gpu=True)


def _hash(tensor: torch.Tensor) -> int:
    return xxhash.xxh3_64_intdigest(_memory_at(tensor.data_ptr(), tensor.nbytes))


def _memory_at(address: int, size: int) -> memoryview:
    # Tensor.numpy() would forbid the script to resize the tensor later.
    memory: memoryview = _as_memoryview(address, size, _WRITABLE) if size else memoryview(b"")
    return memory


@functools.cache
def _weights(device: torch.device) -> torch.Tensor:
    odd = [xxhash.xxh3_64_intdigest(b"%d" % number) >> 1 | 1 for number in range(ROW_WORDS)]
    return torch.tensor(odd, dtype=torch.int64, device=device)
