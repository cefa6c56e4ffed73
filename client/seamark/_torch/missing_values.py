"""Modes of torch that leave out random fills, and notice where the missing values go or are read."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

import torch
from torch.multiprocessing.reductions import StorageWeakRef
from torch.overrides import TorchFunctionMode
from torch.utils._python_dispatch import TorchDispatchMode

from seamark._torch.tensors import local, tensors_in

FILLS = (torch.ops.aten.uniform_.default, torch.ops.aten.normal_.default)


class ValueNeeded(BaseException):
    """The function decides by a value that is missing. No handler of the function's own catches this."""


class MissingValues(TorchDispatchMode):  # type: ignore[misc] # torch has no type for it
    """Leaves out random fills, and follows where the missing values go."""

    def __init__(self) -> None:
        super().__init__()
        self._storages: dict[int, StorageWeakRef] = {}

    def are_only_in(self, tensors: Iterable[torch.Tensor]) -> bool:
        """Whether all memory with missing values belongs to these tensors, or is free again."""
        known = {_storage(tensor)._cdata for tensor in tensors}
        return all(key in known or storage.expired() for key, storage in self._storages.items())

    def __torch_dispatch__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        """Called for each operation on tensors."""
        kwargs = kwargs or {}
        if func in FILLS:
            self._add(args[:1])
            return args[0]
        given = tensors_in((args, kwargs))
        # Other random operations run, but the generator is not where it was in the other ranks.
        wrong = torch.Tag.nondeterministic_seeded in func.tags or any(map(self.has, given))
        if wrong and torch.Tag.data_dependent_output in func.tags:
            raise ValueNeeded(f"{func} needs a random value")
        result = func(*args, **kwargs)
        if wrong:
            self._add([*tensors_in(result), *(given if func._schema.is_mutable else ())])
        return result

    def has(self, tensor: torch.Tensor) -> bool:
        """Whether values of this tensor may be missing."""
        found = self._storages.get(_storage(tensor)._cdata)
        return found is not None and not found.expired()

    def _add(self, tensors: Iterable[torch.Tensor]) -> None:
        for tensor in tensors:
            storage = _storage(tensor)
            self._storages[storage._cdata] = StorageWeakRef(storage)


class ReadsOfMemory(TorchFunctionMode):  # type: ignore[misc] # torch has no type for it
    """Notices functions that read the memory of a tensor without an operation of torch."""

    NAMES = frozenset({"tolist", "numpy", "__array__", "__reduce_ex__", "data_ptr", "__dlpack__"})

    def __init__(self, missing: MissingValues) -> None:
        super().__init__()
        self._missing = missing

    def __torch_function__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        """Called for each function of torch."""
        name = getattr(func, "__name__", "")
        if name in self.NAMES and any(map(self._missing.has, tensors_in(args))):
            raise ValueNeeded(f"{name} reads a random value")
        return func(*args, **(kwargs or {}))


def _storage(tensor: torch.Tensor) -> torch.UntypedStorage:
    return local(tensor).untyped_storage()
