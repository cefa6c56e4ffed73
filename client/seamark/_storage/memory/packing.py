"""Divides a packed state into skeletons and tensors, and gives each tensor its place in a slot."""

from __future__ import annotations

import itertools
from collections.abc import Container, KeysView, Mapping, Sequence
from typing import Any

import torch

from seamark._state.checksums import Content, content_of
from seamark._state.encoding import pack
from seamark._state.layout import Fingerprint
from seamark._storage.memory.copying import Item
from seamark._storage.memory.sharing import SMALLEST_SHARED, Role, TensorKey
from seamark._storage.memory.slots import ELSEWHERE, Entry

ALIGNMENT = 64
_OWN = Role()


class Packed:
    """A packed state. Its plain data is copied at once, and its tensors are numbered.

    Raises:
        TypeError: it has other things than tensors and plain data; with their path.
    """

    def __init__(self, state: Mapping[str, Any]) -> None:
        self._skeletons: dict[str, tuple[bytes, slice]] = {}
        self._tensors: list[torch.Tensor] = []
        self._large: dict[TensorKey, int] = {}
        for name, value in state.items():
            skeleton, tensors = pack({name: value})
            first, numbers = len(self._tensors), itertools.count()
            self._skeletons[name] = skeleton, slice(first, first + len(tensors))
            self._tensors += tensors
            for index, tensor in enumerate(tensors, first):
                if tensor.nbytes >= SMALLEST_SHARED:
                    self._large[TensorKey(name, next(numbers), tensor.nbytes)] = index

    def keys(self) -> KeysView[TensorKey]:
        """Those of the tensors that ranks may share."""
        return self._large.keys()

    def large(self) -> dict[TensorKey, torch.Tensor]:
        """These tensors."""
        return {key: self._tensors[index] for key, index in self._large.items()}

    def arrange(self, roles: Mapping[TensorKey, Role]) -> tuple[list[int], int, int]:
        """The offset of each tensor, the size of the slot, and that of its first part, which goes to another host."""
        by_index = {index: roles.get(key, _OWN) for key, index in self._large.items()}
        offsets, ends, end = [ELSEWHERE] * len(self._tensors), [], 0
        for mirrors in (True, False):
            for index, tensor in enumerate(self._tensors):
                role = by_index.get(index, _OWN)
                if role.stores and role.mirrors == mirrors:
                    offsets[index] = end
                    end += -(-tensor.nbytes // ALIGNMENT) * ALIGNMENT
            ends.append(end)
        return offsets, ends[1], ends[0]

    def items(self, offsets: Sequence[int], stable: Container[int]) -> list[Item]:
        """What there is to copy. ``stable`` has addresses of tensors."""
        pairs = zip(self._tensors, offsets, strict=True)
        return [Item(tensor, offset, tensor.is_cuda and tensor.data_ptr() in stable) for tensor, offset in pairs]

    def numbers_of(self, tensors: Mapping[str, torch.Tensor]) -> dict[str, int]:
        """By name, the place among the `items` of those of these tensors that the state has."""
        numbers = {(tensor.data_ptr(), tensor.nbytes): number for number, tensor in enumerate(self._tensors)}
        found = ((name, numbers.get((tensor.data_ptr(), tensor.nbytes))) for name, tensor in tensors.items())
        return {name: number for name, number in found if number is not None}

    def release(self) -> None:
        """Lets go of the tensors, so that the script can free them."""
        self._tensors = []

    def entries(self, contents: list[Content], offsets: list[int]) -> dict[str, Entry]:
        """The description of the objects."""
        return {name: Entry(skeleton, contents[own], offsets[own]) for name, (skeleton, own) in self._skeletons.items()}

    def checksums(self, contents: Sequence[Content]) -> dict[TensorKey, int]:
        """Those of the tensors that ranks may share."""
        return {key: contents[index].checksum for key, index in self._large.items()}

    def fingerprints(self) -> dict[str, Fingerprint]:
        """Those of the objects, computed from the tensors as they are now."""
        entries = self.entries([content_of(tensor) for tensor in self._tensors], [])
        return {name: entry.fingerprint() for name, entry in entries.items()}
