"""Finds the objects of DistributedDataParallel around the models of a training."""

from __future__ import annotations

import gc
import weakref
from collections.abc import Callable, Iterable
from typing import Any

from torch import nn
from torch.nn.parallel import DistributedDataParallel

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
    made = (ddp for ddp in _wrappers if hasattr(ddp, "reducer"))
    return [ddp for ddp in made if not known.isdisjoint(map(id, ddp.module.parameters()))]
