"""Makes a plain ``init_process_group()`` use the store of this iteration, by replacing torch's ``env://`` method.

A script that passes its own client of the job's TCPStore gets that store, too (see ``inprocess.script_stores``). Such a
script expects a new, empty store in each iteration, but the job's store still has the ranks' old addresses.
"""

from __future__ import annotations

import functools
import importlib
import inspect
import os
from collections.abc import Callable, Iterator
from typing import Any

from seamark._base.environment import STORE
from seamark._base.patching import Undo, patch
from seamark._torch.init_again import give_each_group_new_keys


class EnvRendezvous:
    """Replaces torch's ``env://`` handler while the wrapped function runs."""

    def __init__(self) -> None:
        self._undo: list[Undo] = []
        self.offer(None)

    def install(self) -> None:
        """Install the handler."""
        handlers = _handlers()
        self._undo.append(functools.partial(handlers.update, env=handlers["env"]))
        handlers["env"] = self._rendezvous
        give_each_group_new_keys()
        self._undo.append(_use_store_of_iteration())

    def uninstall(self) -> None:
        """Restore torch's own handler."""
        while self._undo:
            self._undo.pop(0)()

    def offer(self, store: Any, rank: int | None = None, world_size: int = 0) -> None:
        """Set the store and the rank that ``env://`` returns from now on."""
        self._store, self._rank, self._world_size = store, rank, world_size

    def _rendezvous(self, url: str, *args: Any, **kwargs: Any) -> Iterator[Any]:
        if self._store is None:
            raise RuntimeError("init_process_group() was called outside the function that seamark.Wrapper wraps")
        yield self._store, self._rank, self._world_size
        raise RuntimeError("a rendezvous gives its store only once: call rendezvous() again")


def _use_store_of_iteration() -> Undo:
    c10d: Any = importlib.import_module("torch.distributed.distributed_c10d")
    make_group = c10d._new_process_group_helper
    bind = inspect.signature(make_group).bind

    def make(*args: Any, **kwargs: Any) -> Any:
        call = bind(*args, **kwargs)
        given = call.arguments["store"]
        if hasattr(given, "port") and f"{given.host}:{given.port}" == os.environ.get(STORE):
            store, _, _ = next(c10d.rendezvous("env://"))
            store.set_timeout(given.timeout)
            call.arguments["store"] = store
        return make_group(*call.args, **call.kwargs)

    return patch(c10d, "_new_process_group_helper", make)


def _handlers() -> dict[str, Callable[..., Iterator[Any]]]:
    # Once the package is imported, the attribute torch.distributed.rendezvous is a function, not this module.
    handlers: dict[str, Callable[..., Iterator[Any]]] = importlib.import_module(
        "torch.distributed.rendezvous"
    )._rendezvous_handlers
    return handlers
