"""Makes a plain ``init_process_group()`` use the store of this iteration, by replacing torch's ``env://`` method."""

from __future__ import annotations

import importlib
from collections.abc import Callable, Iterator
from typing import Any

from seamark._base.init_again import give_each_group_new_keys
from seamark.inprocess.state import State


class EnvRendezvous:
    """Replaces torch's ``env://`` handler while the wrapped function runs."""

    def __init__(self) -> None:
        self._original: Callable[..., Iterator[Any]] | None = None
        self._store: Any = None
        self._state: State | None = None

    def install(self) -> None:
        """Install the handler."""
        handlers = _handlers()
        self._original = handlers["env"]
        handlers["env"] = self._rendezvous
        give_each_group_new_keys()

    def uninstall(self) -> None:
        """Restore torch's own handler."""
        if self._original is not None:
            _handlers()["env"] = self._original
            self._original = None

    def offer(self, store: Any, state: State | None) -> None:
        """Set the store and the rank that ``env://`` returns from now on."""
        self._store = store
        self._state = state

    def _rendezvous(self, url: str, *args: Any, **kwargs: Any) -> Iterator[Any]:
        if self._state is None or self._store is None:
            raise RuntimeError("init_process_group() was called outside the function that seamark.Wrapper wraps")
        yield self._store, self._state.active_rank, self._state.active_world_size
        raise RuntimeError("a rendezvous gives its store only once: call rendezvous() again")


def _handlers() -> dict[str, Callable[..., Iterator[Any]]]:
    # Once the package is imported, the attribute torch.distributed.rendezvous is a function, not this module.
    handlers: dict[str, Callable[..., Iterator[Any]]] = importlib.import_module(
        "torch.distributed.rendezvous"
    )._rendezvous_handlers
    return handlers
