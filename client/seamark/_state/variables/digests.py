"""Computes digests that show whether large data has changed. They are only compared within one process."""

from __future__ import annotations

import pickle
from collections.abc import Callable
from pathlib import Path
from typing import Any

import numpy as np
import torch
import xxhash

from seamark._state.checksums import content_of, hash_bytes
from seamark._state.random_numbers import is_generator, state_of
from seamark._state.variables import kinds
from seamark._state.variables.kinds import Kind
from seamark._torch.tensors import has_memory, readable_parts, version_of

PIECE_BYTES = 16 << 20


def digest_of_array(array: np.ndarray[Any, Any]) -> int:
    """Returns a digest of all elements of an array without objects. It copies at most `PIECE_BYTES` at a time."""
    if array.flags.forc or array.nbytes <= PIECE_BYTES:
        return hash_bytes(np.ascontiguousarray(np.asarray(array).ravel("K")).view(np.uint8))
    parts = np.array_split(array, 2, axis=int(np.argmax(array.shape)))
    return hash(tuple(map(digest_of_array, parts)))


def digest_of_tensor(tensor: torch.Tensor) -> int:
    """Like `digest_of_array`, for a tensor in host memory."""
    if tensor.is_contiguous() or tensor.nbytes <= PIECE_BYTES:
        return content_of(tensor).checksum
    return hash(tuple(map(digest_of_tensor, tensor.detach().chunk(2, int(np.argmax(tensor.shape))))))


def is_in_file(address: int) -> bool:
    """Whether an address lies in a file that is mapped into memory, which may be far larger than the memory."""
    for line in Path("/proc/self/maps").read_text(errors="replace").splitlines():
        span, _, _, _, inode, *name = line.split()
        start, end = (int(bound, 16) for bound in span.split("-"))
        if start <= address < end:
            return inode != "0" and name[-1] != "(deleted)" and not name[0].startswith("/dev/")
    return False


class _Sink:
    def __init__(self) -> None:
        self.hasher = xxhash.xxh3_64()
        self.write = self.hasher.update


class ObjectHasher(pickle.Pickler):
    """Computes digests of objects with all that they contain, without running their code.

    Pickle walks the built-in containers, which is many times as fast as Python. An object is read only the first time
    that it is met.

    Args:
        is_skipped: returns whether the contents of an object don't count, because they are watched elsewhere.
    """

    def __init__(self, is_skipped: Callable[[Any], object]) -> None:
        self._sink = _Sink()
        self._is_skipped = is_skipped
        super().__init__(self._sink, protocol=5)

    def digest(self, thing: Any) -> int:
        """Returns the digest of ``thing``. Of a chain that is too deep for Python, only the first links count."""
        self._sink.hasher.reset()
        try:
            self.dump(thing)
        except RuntimeError:  # it is too deep, or another thread is changing it
            self.clear_memo()
        return self._sink.hasher.intdigest()

    def reducer_override(self, thing: Any) -> Any:
        """Describes anything other than a built-in number, string or container. Nothing ever unpickles it."""
        return NotImplemented if thing is tuple else (tuple, (), self._state_of(thing))

    def _state_of(self, thing: Any) -> Any:
        kind = kinds.kind_of(thing)
        if kind is Kind.ATOM:
            return thing.tobytes() if isinstance(thing, np.generic) else id(thing)
        if kind not in (Kind.OPEN, Kind.DATA) or isinstance(thing, type) or self._is_skipped(thing):
            return id(thing)
        if kind is Kind.OPEN:
            return [kinds.contents(thing, part) for part in kinds.container_kinds(type(thing))]
        if isinstance(thing, np.ndarray):
            return thing.tolist() if thing.dtype.hasobject else digest_of_array(thing)
        if not isinstance(thing, torch.Tensor):
            return state_of(thing) if is_generator(type(thing)) else hash_bytes(thing)
        if thing.is_cpu and has_memory(thing):
            return list(map(digest_of_tensor, readable_parts(thing)))
        # Each read from a GPU would wait for it.
        return id(thing), 0 if thing.is_inference() else version_of(thing)
