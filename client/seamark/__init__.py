"""Seamark keeps distributed PyTorch training alive when processes or hosts fail.

``seamark run --auto-resume train.py`` resumes an unchanged script, which need not import this package. A script that
prefers to name its loop and its state does so with ``track``:

    state = seamark.track("ckpt", model=model, optimizer=optimizer)
    for step in state.steps(10_000):
        ...  # the loop as it was

Start that script with ``seamark run --standalone --nproc-per-node 4 train.py`` (docs/train/track.md).

    help(...)                        what it is for
    seamark.track                    a loop that resumes from snapshots; it returns a seamark.Tracked
    seamark.Wrapper                  restarts a function in the same process after failures and hangs
    seamark.unwrapped                runs a Wrapper-style function under --restart-policy any-failed
    seamark.CallWrapper              what the training function receives: rank, store, ping()
    seamark.checkpoints              checkpoints that survive crashes
    seamark.section                  timeouts for sections of the training code
    seamark.on_preemption            save a checkpoint when the host is preempted; also: preempted
    seamark.batches                  process a data set in batches, each exactly once; results: seamark.results
    seamark.shards                   lease shards and write your own output; for a DataLoader: seamark.ShardDataset
    seamark.map_failure              how failures are retried; also: report_failure, RuntimeConfig
    seamark.Manager                  replica groups that keep training when one of them dies
    seamark.torchft                  replica groups for loops written for torchft
    seamark.FailureListener          receive the failures of a job in your own program
    seamark.autorestart              restarts without Seamark's daemons, under torchrun or srun

Public are the names of this package, and these modules: autorestart, checkpoints, fault_tolerance, inprocess (with the
modules that it exports), integrations.accelerate, integrations.lightning, integrations.torchtitan,
integrations.transformers, live.live, manager, and torchft (with its modules).
All other modules are internal, and may change with any release.

``seamark.__version__`` is the release.

Importing this package imports neither torch nor ZeroMQ. Each part is loaded when it is first used.
"""

from __future__ import annotations

import importlib
import os
import sys
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from seamark import checkpoints as checkpoints
    from seamark._base.exceptions import RestartAbort as RestartAbort
    from seamark._base.exceptions import RestartError as RestartError
    from seamark._failures.exceptions import map_failure as map_failure
    from seamark._listener.listener import FailureListener as FailureListener
    from seamark._listener.tracker import EventsLost as EventsLost
    from seamark._runtime_config import RuntimeConfig as RuntimeConfig
    from seamark._shards.collecting import ResultBatch as ResultBatch
    from seamark._shards.collecting import batches as batches
    from seamark._shards.dataset import ShardBatch as ShardBatch
    from seamark._shards.dataset import ShardDataset as ShardDataset
    from seamark._shards.failure_reports import report_failure as report_failure
    from seamark._shards.leases import HostLeaves as HostLeaves
    from seamark._shards.opening import shards as shards
    from seamark._shards.requests import ShardError as ShardError
    from seamark._shards.result_files import ResultsError as ResultsError
    from seamark._shards.results import Results as Results
    from seamark._shards.results import results as results
    from seamark._shards.shard import Batch as Batch
    from seamark._shards.shard import Shard as Shard
    from seamark._tracking.tracked import Tracked as Tracked
    from seamark._tracking.tracked import track as track
    from seamark._worker.activity.sections import section as section
    from seamark._worker.stops.preemption import on_preemption as on_preemption
    from seamark._worker.stops.preemption import preempted as preempted
    from seamark.inprocess.state import State as State
    from seamark.inprocess.unwrapped import unwrapped as unwrapped
    from seamark.inprocess.wrapper import CallWrapper as CallWrapper
    from seamark.inprocess.wrapper import Wrapper as Wrapper
    from seamark.manager import Manager as Manager

    __version__: str

_HOMES = {
    "Batch": "seamark._shards.shard",
    "CallWrapper": "seamark.inprocess.wrapper",
    "HostLeaves": "seamark._shards.leases",
    "Manager": "seamark.manager",
    "EventsLost": "seamark._listener.tracker",
    "FailureListener": "seamark._listener.listener",
    "RestartAbort": "seamark._base.exceptions",
    "RestartError": "seamark._base.exceptions",
    "ResultBatch": "seamark._shards.collecting",
    "Results": "seamark._shards.results",
    "ResultsError": "seamark._shards.result_files",
    "RuntimeConfig": "seamark._runtime_config",
    "Shard": "seamark._shards.shard",
    "ShardBatch": "seamark._shards.dataset",
    "ShardDataset": "seamark._shards.dataset",
    "ShardError": "seamark._shards.requests",
    "State": "seamark.inprocess.state",
    "Tracked": "seamark._tracking.tracked",
    "Wrapper": "seamark.inprocess.wrapper",
    "batches": "seamark._shards.collecting",
    "map_failure": "seamark._failures.exceptions",
    "on_preemption": "seamark._worker.stops.preemption",
    "preempted": "seamark._worker.stops.preemption",
    "report_failure": "seamark._shards.failure_reports",
    "results": "seamark._shards.results",
    "section": "seamark._worker.activity.sections",
    "shards": "seamark._shards.opening",
    "track": "seamark._tracking.tracked",
    "unwrapped": "seamark.inprocess.unwrapped",
}
__all__ = [*_HOMES, "checkpoints"]

if "SEAMARK_SOURCE_LOG" in os.environ and "seamark_keeper" not in sys.modules:
    # A rank has started this interpreter, for instance as a DataLoader's worker. Its modules belong to the job, too.
    importlib.import_module("seamark._base.source_files").SOURCE_FILES.watch_imports()


def __getattr__(name: str) -> Any:
    if name in ("autorestart", "checkpoints", "inprocess", "torchft"):
        return importlib.import_module(f"seamark.{name}")
    if name in _HOMES:
        return getattr(importlib.import_module(_HOMES[name]), name)
    if name == "__version__":
        return importlib.import_module("seamark._protocol.releases").VERSION
    raise AttributeError(f"module 'seamark' has no attribute {name!r}")


def __dir__() -> list[str]:
    return sorted(__all__)
