"""Finds the DistributedDataParallel wrappers around a run's models, and accesses their gradient buckets."""

from __future__ import annotations

import gc
import weakref
from collections.abc import Callable, Iterable
from typing import Any

import torch
from torch import nn
from torch.nn.parallel import DistributedDataParallel
from torch.utils._python_dispatch import TorchDispatchMode

from seamark._torch.modules import has_reducer

_wrappers: weakref.WeakSet[DistributedDataParallel] = weakref.WeakSet()
_watchers: list[weakref.WeakMethod[Callable[[], None]]] = []


def _on_new_submodule(parent: nn.Module, name: str, module: nn.Module | None) -> None:
    if isinstance(parent, DistributedDataParallel) and name == "module":
        _wrappers.add(parent)
        for watcher in _watchers:
            if method := watcher():
                method()


# DDP's constructor sets its module before it sends the parameters of rank 0 to all ranks.
nn.modules.module.register_module_module_registration_hook(_on_new_submodule)


def find_earlier_wrappers() -> None:
    """Registers the DDP wrappers that were created before this module was imported."""
    # isinstance would run the code of lazy proxies, and issubclass is slow for an abstract base class.
    _wrappers.update(found for found in gc.get_objects() if DistributedDataParallel in type(found).__mro__)


def before_each_new_ddp(method: Callable[[], None]) -> None:
    """Registers ``method`` to run before each new DDP wrapper broadcasts its parameters.

    The method is held weakly, and replaces the previous callback.
    """
    _watchers[:] = [weakref.WeakMethod(method)]


def wrappers_of(parameters: Iterable[nn.Parameter]) -> list[Any]:
    """Returns the existing DDP wrappers that contain any of ``parameters``."""
    known = set(map(id, parameters))
    made = filter(has_reducer, _wrappers)
    return [ddp for ddp in made if not known.isdisjoint(map(id, ddp.module.parameters()))]


def hook_states(ddp: Any) -> list[Any]:
    """Returns the state of each communication hook of ``ddp``."""
    return [state for _, state in getattr(ddp, "_comm_hooks", ())]


class _WithoutZeros(TorchDispatchMode):  # type: ignore[misc] # torch has no type for it
    """While it is active, ``zeros_like`` returns an empty tensor."""

    def __torch_dispatch__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        if func is torch.ops.aten.zeros_like.default:
            return args[0].new_empty(0)
        return func(*args, **(kwargs or {}))


def gradient_buckets(ddp: Any) -> list[list[torch.Tensor]]:
    """Returns the parameters in each gradient bucket of ``ddp``."""
    # torch shows the buckets only together with zeros of the size of all gradients, for which a full GPU has no room.
    with _WithoutZeros():
        buckets = ddp.reducer._get_zeros_like_grad_buckets()
    return [bucket.parameters() for bucket in buckets]


def rebuild_buckets(ddp: Any) -> bool:
    """Makes ``ddp`` build its final buckets if possible, and returns whether it has them.

    Must be called on all ranks.
    """
    if ddp._has_rebuilt_buckets or ddp.reducer._rebuild_buckets():
        ddp._has_rebuilt_buckets = True
        return True
    return False


def reduce_zeros(ddp: Any, order: Iterable[torch.Tensor]) -> None:
    """Runs a dummy backward pass through ``ddp`` in which zero gradients become ready in the given order."""
    ddp.reducer.prepare_for_forward()
    ddp.reducer.prepare_for_backward([])
    for parameter in order:
        torch.autograd.backward(parameter, torch.zeros_like(parameter))
