"""Finds the objects of DistributedDataParallel around the models of a training, and reaches their buckets."""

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
    """Finds those that were made before this module was imported."""
    # Not isinstance, which would run the code of lazy proxies.
    _wrappers.update(found for found in gc.get_objects() if issubclass(type(found), DistributedDataParallel))


def before_each_new_ddp(method: Callable[[], None]) -> None:
    """Calls a method, in place of the one that was given before, as long as its object lives."""
    _watchers[:] = [weakref.WeakMethod(method)]


def wrappers_of(parameters: Iterable[nn.Parameter]) -> list[Any]:
    """The living objects of DistributedDataParallel that have one of these parameters."""
    known = set(map(id, parameters))
    made = filter(has_reducer, _wrappers)
    return [ddp for ddp in made if not known.isdisjoint(map(id, ddp.module.parameters()))]


def hook_states(ddp: Any) -> list[Any]:
    """The state of each of its communication hooks."""
    return [state for _, state in getattr(ddp, "_comm_hooks", ())]


class _WithoutZeros(TorchDispatchMode):  # type: ignore[misc] # torch has no type for it
    """While it is active, ``zeros_like`` returns an empty tensor."""

    def __torch_dispatch__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        if func is torch.ops.aten.zeros_like.default:
            return args[0].new_empty(0)
        return func(*args, **(kwargs or {}))


def gradient_buckets(ddp: Any) -> list[list[torch.Tensor]]:
    """The parameters in each of its buckets."""
    # torch shows the buckets only together with zeros of the size of all gradients, for which a full GPU has no room.
    with _WithoutZeros():
        buckets = ddp.reducer._get_zeros_like_grad_buckets()
    return [bucket.parameters() for bucket in buckets]


def rebuild_buckets(ddp: Any) -> bool:
    """Has it make its final buckets if it can, and returns whether it has them. All ranks call this together."""
    if ddp._has_rebuilt_buckets or ddp.reducer._rebuild_buckets():
        ddp._has_rebuilt_buckets = True
        return True
    return False


def reduce_zeros(ddp: Any, order: Iterable[torch.Tensor]) -> None:
    """Shows it a backward pass in which the gradients of the parameters become ready in this order."""
    ddp.reducer.prepare_for_forward()
    ddp.reducer.prepare_for_backward([])
    for parameter in order:
        torch.autograd.backward(parameter, torch.zeros_like(parameter))
