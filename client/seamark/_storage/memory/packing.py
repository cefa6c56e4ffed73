"""Splits a packed state into skeletons and tensors, and assigns each tensor an offset in a staging buffer."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from enum import IntEnum
from typing import Any, NamedTuple

import torch

from seamark._state.checksums import ROW_BYTES, content_of
from seamark._state.encoding import is_dense, pack
from seamark._state.finite import FLOATS
from seamark._state.schema import KEYS, Content
from seamark._storage.memory.description import ELSEWHERE, Entry
from seamark._storage.memory.sharing import SMALLEST_SHARED, Role, TensorKey

ALIGNMENT = 64
LARGE_STATE = 16 << 20
"""The state size in bytes from which a thread preallocates buffers. Smaller buffers take only milliseconds."""
LARGE_TENSOR = 64 << 10
"""CPU tensors below this size in bytes are concatenated and scanned for NaN together."""
SCALAR = 16
"""Tensors up to this size in bytes are never treated as stable.

Scripts may set a learning rate or clamp a temperature at any time.
"""
HOST = -1
"""The device index that stands for the CPU."""


class Packed:
    """A state split into plain data, which is copied immediately, and a flat list of tensors.

    Attributes:
        tensors: the state's tensors, until `release`.
        spans: each entry's slice of ``tensors``.

    Raises:
        TypeError: the state contains something other than tensors and plain data. The message gives its path.
    """

    def __init__(self, state: Mapping[str, Any]) -> None:
        self._skeletons: dict[str, bytes] = {}
        self.tensors: list[torch.Tensor] = []
        self.spans: dict[str, slice] = {}
        for name, value in state.items():
            self._skeletons[name], tensors = pack({name: value})
            self.spans[name] = slice(len(self.tensors), len(self.tensors) + len(tensors))
            self.tensors += tensors
        self.sizes: list[int] = [tensor.nbytes for tensor in self.tensors]

    def keys(self) -> dict[TensorKey, int]:
        """Returns the indices of the tensors that are large enough to be deduplicated across ranks."""
        return {
            TensorKey(name, count, self.sizes[number]): number
            for name, span in self.spans.items()
            for count, number in enumerate(n for n in range(span.start, span.stop) if self.sizes[n] >= SMALLEST_SHARED)
        }

    def aliases(self) -> set[int]:
        """Returns the indices of the large tensors that an earlier one has too, as a kept ``state_dict`` does."""
        large = [
            (number, tensor) for number, tensor in enumerate(self.tensors) if self.sizes[number] >= SMALLEST_SHARED
        ]
        places = {number: (each.get_device(), each.data_ptr(), each.nbytes) for number, each in large if is_dense(each)}
        first = {place: number for number, place in reversed(places.items())}
        return {number for number, place in places.items() if first[place] != number}

    def numbers_of(self, tensors: Mapping[str, torch.Tensor]) -> dict[str, int]:
        """Returns, by name, the index of each given tensor that is part of this state."""
        numbers = {(found.data_ptr(), found.nbytes, found.dtype): number for number, found in enumerate(self.tensors)}
        places = ((name, (tensor.data_ptr(), tensor.nbytes, tensor.dtype)) for name, tensor in tensors.items())
        return {name: numbers[place] for name, place in places if place in numbers}

    def release(self) -> None:
        """Drops the references to the tensors, so that the script can free them."""
        self.tensors = []

    def entries(self, contents: list[Content], offsets: list[int]) -> dict[str, Entry]:
        """Returns an `Entry` for each object, given the checksums and offsets of all tensors."""
        return {name: Entry(self._skeletons[name], contents[span], offsets[span]) for name, span in self.spans.items()}

    def contents(self) -> list[Content]:
        """Returns the checksums of the tensors' current values. This waits for the GPU."""
        return [content_of(tensor) for tensor in self.tensors]


class Keeping(IntEnum):
    """How a rank stores a tensor. Tensors are laid out in the staging buffer in this order."""

    MIRRORED = 0
    SAVED = 1
    STORED = 2
    COMPARED = 3

    @classmethod
    def of(cls, role: Role) -> Keeping:
        """Returns the first level that applies to ``role``. Each level implies the later ones."""
        if not role.stores:
            return cls.COMPARED
        return cls.MIRRORED if role.mirrors else cls.SAVED if role.saves else cls.STORED


class Treatment(NamedTuple):
    """The copy settings that all tensors of a `Run` share.

    Attributes:
        device: the GPU index, or `HOST`.
        is_bulk: whether the tensors are read in chunks, rather than concatenated on the CPU.
        is_stable: whether they may be copied during the step.
        floats: the tensors' dtype if they are scanned for NaN and inf, and None otherwise.
    """

    keeping: Keeping
    device: int
    is_bulk: bool
    is_stable: bool
    floats: torch.dtype | None


class Run(NamedTuple):
    """Tensors that are adjacent in a staging buffer. GPU tensors are aligned to checksum rows."""

    treatment: Treatment
    numbers: list[int]


class Arrangement:
    """The layout of a state's tensors in a staging buffer. It is reused for every snapshot that it `fits`.

    Args:
        packed: the state to lay out.
        roles: this rank's role for each tensor that may be deduplicated.
        stable: the entries that don't change before the next step of an optimizer.
        searched: the indices of the tensors to scan for NaN and inf.

    Attributes:
        offsets: each tensor's offset in the buffer.
        size: the total size in bytes.
        mirrored: the length of the prefix that is replicated to another host.
        share: as in `Description`.
    """

    def __init__(
        self, packed: Packed, roles: Mapping[TensorKey, Role], stable: frozenset[str], searched: Sequence[int]
    ) -> None:
        self._signature = _signature(packed, roles, stable, searched)
        self.sizes, self.keys = packed.sizes, packed.keys()
        self.state_bytes = sum(self.sizes)
        self.is_large = self.state_bytes >= LARGE_STATE
        by_number = {number: roles[key] for key, number in self.keys.items() if key in roles}
        self.unknown_bytes = sum(key.size for key in self.keys if key not in roles)
        """The size of the tensors that the ranks have not compared yet, and so all store."""
        self.entries = [name for name, span in packed.spans.items() for _ in range(span.start, span.stop)]
        """The name of the entry that each tensor belongs to, by tensor index."""
        self.aliases = packed.aliases()
        # A tensor is found by its checksum, so the first of its names has the bytes for all.
        by_number |= dict.fromkeys(self.aliases, Role(stores=False))
        wanted, own = set(searched), Role()
        runs: dict[tuple[Treatment, int], list[int]] = {}
        for number, (tensor, size) in enumerate(zip(packed.tensors, self.sizes, strict=True)):
            role, device = by_number.get(number, own), tensor.get_device() if tensor.is_cuda and size else HOST
            is_bulk = device != HOST or (self.is_large and size >= LARGE_TENSOR)
            treatment = Treatment(
                Keeping.of(role),
                device,
                is_bulk,
                is_stable=device != HOST and size > SCALAR and self.entries[number] in stable,
                floats=tensor.dtype if size and number in wanted and tensor.dtype in FLOATS else None,
            )
            # In the host's memory there are no gaps, so only items of the same size keep each other aligned.
            runs.setdefault((treatment, tensor.itemsize if device == HOST else 0), []).append(number)
        self.runs = sorted((Run(key[0], found) for key, found in runs.items()), key=lambda run: run.treatment.keeping)
        gpus = (run.treatment.device for run in self.runs if run.treatment.device != HOST)
        self.gpu = next((torch.device("cuda", number) for number in gpus), None)
        self._place()

    def _place(self) -> None:
        self.offsets, self.size, self.mirrored, self.share = [ELSEWHERE] * len(self.sizes), 0, 0, 0
        for treatment, numbers in self.runs:
            if treatment.keeping is not Keeping.COMPARED:
                for number in numbers:
                    self.offsets[number], size = self.size, self.sizes[number]
                    self.size += size if treatment.device == HOST else size + -size % ROW_BYTES
                self.size += -self.size % ALIGNMENT
            if treatment.keeping is Keeping.MIRRORED:
                self.mirrored = self.size
            if treatment.keeping <= Keeping.SAVED:
                self.share = self.size

    @property
    def gradient_bytes(self) -> int:
        """The bytes of accumulated gradients in the buffer."""
        places = zip(self.entries, self.sizes, self.offsets, strict=True)
        return sum(size for name, size, offset in places if name == KEYS["gradients"] and offset != ELSEWHERE)

    def fits(
        self, packed: Packed, roles: Mapping[TensorKey, Role], stable: frozenset[str], searched: Sequence[int]
    ) -> bool:
        """Returns whether the arguments would produce this same layout."""
        return self._signature == _signature(packed, roles, stable, searched)


def _signature(packed: Packed, *rest: object) -> tuple[object, ...]:
    types, devices = [tensor.dtype for tensor in packed.tensors], list(map(torch.Tensor.get_device, packed.tensors))
    return packed.spans, packed.sizes, types, devices, packed.aliases(), *rest
