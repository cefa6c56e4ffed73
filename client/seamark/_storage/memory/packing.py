"""Divides a packed state into skeletons and tensors, and gives each tensor its place in a slot."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from enum import IntEnum
from typing import Any, NamedTuple

import torch

from seamark._state.checksums import ROW_BYTES, content_of
from seamark._state.encoding import pack
from seamark._state.finite import FLOATS
from seamark._state.layout import Fingerprint
from seamark._state.schema import Content
from seamark._storage.memory.description import ELSEWHERE, Entry
from seamark._storage.memory.sharing import SMALLEST_SHARED, Role, TensorKey

ALIGNMENT = 64
LARGE_STATE = 16 << 20
"""Bytes. For less, no thread makes the slots ahead: that takes a few milliseconds."""
LARGE_TENSOR = 64 << 10
"""Bytes. Smaller tensors in the host's memory are joined, and searched for NaN together."""
SCALAR = 16
"""Bytes. Scripts set a learning rate or clamp a temperature at any time, so these never count as stable."""
HOST = -1
"""In place of the number of a GPU."""


class Packed:
    """A packed state. Its plain data is copied at once, and its tensors are numbered.

    Attributes:
        tensors: until `release`.
        spans: by entry, the numbers of its tensors.

    Raises:
        TypeError: it has other things than tensors and plain data; with their path.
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
        """The numbers of the tensors that ranks may share."""
        return {
            TensorKey(name, count, self.sizes[number]): number
            for name, span in self.spans.items()
            for count, number in enumerate(n for n in range(span.start, span.stop) if self.sizes[n] >= SMALLEST_SHARED)
        }

    def numbers_of(self, tensors: Mapping[str, torch.Tensor]) -> dict[str, int]:
        """By name, the numbers of those of these tensors that the state has."""
        numbers = {(found.data_ptr(), found.nbytes, found.dtype): number for number, found in enumerate(self.tensors)}
        places = ((name, (tensor.data_ptr(), tensor.nbytes, tensor.dtype)) for name, tensor in tensors.items())
        return {name: numbers[place] for name, place in places if place in numbers}

    def release(self) -> None:
        """Lets go of the tensors, so that the script can free them."""
        self.tensors = []

    def entries(self, contents: list[Content], offsets: list[int]) -> dict[str, Entry]:
        """The description of the objects."""
        return {name: Entry(self._skeletons[name], contents[span], offsets[span]) for name, span in self.spans.items()}

    def fingerprints(self) -> dict[str, Fingerprint]:
        """Returns the fingerprint of each packed object, computed from the current values of its tensors."""
        entries = self.entries([content_of(tensor) for tensor in self.tensors], [])
        return {name: entry.fingerprint() for name, entry in entries.items()}


class Keeping(IntEnum):
    """What a rank does with a tensor, in the order of its slot."""

    MIRRORED = 0
    SAVED = 1
    STORED = 2
    COMPARED = 3

    @classmethod
    def of(cls, role: Role) -> Keeping:
        """The first that holds. Each includes the later ones."""
        if not role.stores:
            return cls.COMPARED
        return cls.MIRRORED if role.mirrors else cls.SAVED if role.saves else cls.STORED


class Treatment(NamedTuple):
    """What the tensors of a `Run` have in common.

    Attributes:
        device: the number of a GPU, or `HOST`.
        is_bulk: whether they are read in pieces, and not joined on the host.
        is_stable: whether they may be copied during the step.
        floats: their type, if they are searched for NaN and inf.
    """

    keeping: Keeping
    device: int
    is_bulk: bool
    is_stable: bool
    floats: torch.dtype | None


class Run(NamedTuple):
    """Tensors that follow each other in a slot. Those from a GPU begin at whole rows of its checksums."""

    treatment: Treatment
    numbers: list[int]


class Arrangement:
    """The places of the tensors in a slot. It serves all snapshots that it `fits`.

    Args:
        packed: has the tensors.
        roles: of those that ranks may share.
        stable: the entries that don't change before the next step of an optimizer.
        searched: the numbers of the tensors that must have no NaN or inf.

    Attributes:
        offsets: by number.
        size: the bytes in the slot.
        mirrored: the first of these, which go to another host.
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
        self.has_all_roles = len(by_number) == len(self.keys)
        self.entries = [name for name, span in packed.spans.items() for _ in range(span.start, span.stop)]
        """By number, the entry that has the tensor."""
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

    def fits(
        self, packed: Packed, roles: Mapping[TensorKey, Role], stable: frozenset[str], searched: Sequence[int]
    ) -> bool:
        """Whether these would give the same one."""
        return self._signature == _signature(packed, roles, stable, searched)


def _signature(packed: Packed, *rest: object) -> tuple[object, ...]:
    types, devices = [tensor.dtype for tensor in packed.tensors], list(map(torch.Tensor.get_device, packed.tensors))
    return packed.spans, packed.sizes, types, devices, *rest
