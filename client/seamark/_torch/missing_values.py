"""Torch modes that skip random initialization, and track where the uninitialized values propagate or are read."""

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
    """Raised when code reads an uninitialized value. As a BaseException, it bypasses ``except Exception``."""


class MissingValues(TorchDispatchMode):  # type: ignore[misc] # torch has no type for it
    """A dispatch mode that skips ``uniform_`` and ``normal_``, and tracks the storages left with invalid values."""

    def __init__(self) -> None:
        super().__init__()
        self._storages: dict[int, StorageWeakRef] = {}

    def are_only_in(self, tensors: Iterable[torch.Tensor]) -> bool:
        """Returns whether every storage with invalid values belongs to ``tensors`` or has been freed."""
        known = {_storage(tensor)._cdata for tensor in tensors}
        return all(key in known or storage.expired() for key, storage in self._storages.items())

    def __torch_dispatch__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        """Skips a random fill, or runs the operator and marks outputs that depend on random values as invalid."""
        kwargs = kwargs or {}
        if func in FILLS:
            self._add(args[:1])
            return args[0]
        given = tensors_in((args, kwargs))
        # Other random operations run, but the skipped fills leave the RNG state different from other ranks'.
        wrong = torch.Tag.nondeterministic_seeded in func.tags or any(map(self.has, given))
        if wrong and torch.Tag.data_dependent_output in func.tags:
            raise ValueNeeded(f"{func} needs a random value")
        result = func(*args, **kwargs)
        if wrong:
            self._add([*tensors_in(result), *(given if func._schema.is_mutable else ())])
        return result

    def has(self, tensor: torch.Tensor) -> bool:
        """Returns whether ``tensor`` may contain invalid values because of a skipped initialization."""
        found = self._storages.get(_storage(tensor)._cdata)
        return found is not None and not found.expired()

    def _add(self, tensors: Iterable[torch.Tensor]) -> None:
        for tensor in tensors:
            storage = _storage(tensor)
            self._storages[storage._cdata] = StorageWeakRef(storage)


class ReadsOfMemory(TorchFunctionMode):  # type: ignore[misc] # torch has no type for it
    """A function mode that detects reads of uninitialized tensors that bypass the dispatcher, such as ``tolist``."""

    NAMES = frozenset({"tolist", "numpy", "__array__", "__reduce_ex__", "data_ptr", "__dlpack__"})

    def __init__(self, missing: MissingValues) -> None:
        super().__init__()
        self._missing = missing

    def __torch_function__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        """Calls ``func``, or raises `ValueNeeded` if it would read an uninitialized tensor's memory directly."""
        name = getattr(func, "__name__", "")
        if name in self.NAMES and any(map(self._missing.has, tensors_in(args))):
            raise ValueNeeded(f"{name} reads a random value")
        return func(*args, **(kwargs or {}))


def _storage(tensor: torch.Tensor) -> torch.UntypedStorage:
    return local(tensor).untyped_storage()
