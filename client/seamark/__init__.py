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
integrations.transformers, and torchft (with its modules). The modules that define exported names also keep their paths:
listener, live.live, manager, preemption, runtime_config, sections, shard_dataset and sharding. All other modules are
internal, and may change with any release.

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
    from seamark.failures.exceptions import map_failure as map_failure
    from seamark.inprocess.state import State as State
    from seamark.inprocess.unwrapped import unwrapped as unwrapped
    from seamark.inprocess.wrapper import CallWrapper as CallWrapper
    from seamark.inprocess.wrapper import Wrapper as Wrapper
    from seamark.listener import FailureListener as FailureListener
    from seamark.listening import EventsLost as EventsLost
    from seamark.manager import Manager as Manager
    from seamark.preemption import on_preemption as on_preemption
    from seamark.preemption import preempted as preempted
    from seamark.runtime_config import RuntimeConfig as RuntimeConfig
    from seamark.sections import section as section
    from seamark.shard_dataset import ShardBatch as ShardBatch
    from seamark.shard_dataset import ShardDataset as ShardDataset
    from seamark.sharded.collecting import ResultBatch as ResultBatch
    from seamark.sharded.collecting import batches as batches
    from seamark.sharded.result_files import ResultsError as ResultsError
    from seamark.sharded.results import Results as Results
    from seamark.sharded.results import results as results
    from seamark.sharding import Shard as Shard
    from seamark.sharding import ShardError as ShardError
    from seamark.sharding import report_failure as report_failure
    from seamark.sharding import shards as shards
    from seamark.tracking.tracked import Tracked as Tracked
    from seamark.tracking.tracked import track as track

    __version__: str

_HOMES = {
    "CallWrapper": "seamark.inprocess.wrapper",
    "Manager": "seamark.manager",
    "EventsLost": "seamark.listening",
    "FailureListener": "seamark.listener",
    "RestartAbort": "seamark._base.exceptions",
    "RestartError": "seamark._base.exceptions",
    "ResultBatch": "seamark.sharded.collecting",
    "Results": "seamark.sharded.results",
    "ResultsError": "seamark.sharded.result_files",
    "RuntimeConfig": "seamark.runtime_config",
    "Shard": "seamark.sharding",
    "ShardBatch": "seamark.shard_dataset",
    "ShardDataset": "seamark.shard_dataset",
    "ShardError": "seamark.sharding",
    "State": "seamark.inprocess.state",
    "Tracked": "seamark.tracking.tracked",
    "Wrapper": "seamark.inprocess.wrapper",
    "batches": "seamark.sharded.collecting",
    "map_failure": "seamark.failures.exceptions",
    "on_preemption": "seamark.preemption",
    "preempted": "seamark.preemption",
    "report_failure": "seamark.sharding",
    "results": "seamark.sharded.results",
    "section": "seamark.sections",
    "shards": "seamark.sharding",
    "track": "seamark.tracking.tracked",
    "unwrapped": "seamark.inprocess.unwrapped",
}
__all__ = [*_HOMES, "checkpoints"]

if "SEAMARK_SOURCE_LOG" in os.environ and "seamark_keeper" not in sys.modules:
    # A rank has started this interpreter, for instance as a DataLoader's worker. Its modules belong to the job, too.
    importlib.import_module("seamark._base.source_files").SOURCE_FILES.watch_imports()


def __getattr__(name: str) -> Any:
    if name in ("autorestart", "checkpoints", "inprocess", "preemption", "torchft"):
        return importlib.import_module(f"seamark.{name}")
    if name in _HOMES:
        return getattr(importlib.import_module(_HOMES[name]), name)
    if name == "__version__":
        return importlib.import_module("seamark.protocol.releases").VERSION
    raise AttributeError(f"module 'seamark' has no attribute {name!r}")


def __dir__() -> list[str]:
    return sorted(__all__)
