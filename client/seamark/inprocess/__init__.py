"""In-process restart: a wrapper for a training function and its components, with the API names of NVRx.

A script written for ``nvidia_resiliency_ext.inprocess`` only needs to change its import to ``import seamark.inprocess
as inprocess``. Importing this package imports nothing else; submodules load on first use.

``restarter`` calls the function again after each failure. It uses ``_worker`` to talk to the agent and interrupt the
function, and ``_torch`` to abort a blocked collective.
"""

from __future__ import annotations

import importlib
from typing import TYPE_CHECKING, Any

from seamark.inprocess import script_stores

if TYPE_CHECKING:
    from seamark.fault_tolerance import RankMonitorClient as RankMonitorClient
    from seamark.inprocess import abort as abort
    from seamark.inprocess import completion as completion
    from seamark.inprocess import exception as exception
    from seamark.inprocess import exceptions as exceptions
    from seamark.inprocess import finalize as finalize
    from seamark.inprocess import health_check as health_check
    from seamark.inprocess import initialize as initialize
    from seamark.inprocess import nested_restarter as nested_restarter
    from seamark.inprocess import rank_assignment as rank_assignment
    from seamark.inprocess import state as state
    from seamark.inprocess import terminate as terminate
    from seamark.inprocess.compose import Compose as Compose
    from seamark.inprocess.state import FrozenState as FrozenState
    from seamark.inprocess.state import Mode as Mode
    from seamark.inprocess.state import State as State
    from seamark.inprocess.wrapper import CallWrapper as CallWrapper
    from seamark.inprocess.wrapper import Wrapper as Wrapper

_HOMES = {
    "CallWrapper": "wrapper",
    "Compose": "compose",
    "FrozenState": "state",
    "Mode": "state",
    "State": "state",
    "Wrapper": "wrapper",
}
_MODULES = (
    "abort",
    "completion",
    "exception",
    "exceptions",
    "finalize",
    "health_check",
    "initialize",
    "nested_restarter",
    "rank_assignment",
    "state",
    "terminate",
)
__all__ = [*_HOMES, *_MODULES, "RankMonitorClient"]

script_stores.share_job_store(0)


def __getattr__(name: str) -> Any:
    if name in __all__:
        script_stores.share_job_store(0)  # The script may have imported torch after this package.
    if name in _HOMES:
        return getattr(importlib.import_module(f"seamark.inprocess.{_HOMES[name]}"), name)
    if name in _MODULES:
        return importlib.import_module(f"seamark.inprocess.{name}")
    if name == "RankMonitorClient":
        return importlib.import_module("seamark.fault_tolerance").RankMonitorClient
    raise AttributeError(f"module 'seamark.inprocess' has no attribute {name!r}")


def __dir__() -> list[str]:
    return sorted(__all__)
