"""The names that programs may import. A release removes one only with an upgrade step in the changelog."""

from __future__ import annotations

import os
import re
import subprocess
import sys
import zipfile
from pathlib import Path

import pytest

import seamark
from support.checkout import PROGRAMS
from support.released import released_wheel

PUBLIC = {
    "seamark": (
        "Batch CallWrapper EventsLost FailureListener HostLeaves Manager RestartAbort RestartError ResultBatch Results "
        "ResultsError "
        "RuntimeConfig Shard ShardBatch ShardDataset ShardError State Tracked Wrapper batches checkpoints map_failure "
        "on_preemption preempted report_failure results section shards track unwrapped"
    ),
    "seamark.autorestart": "Lives fork_and_monitor",
    "seamark.checkpoints": "Checkpoint CheckpointError clean latest list_valid load prepare save verify",
    "seamark.fault_tolerance": "RankMonitorClient RankMonitorClientError",
    "seamark.inprocess": (
        "CallWrapper Compose FrozenState Mode RankMonitorClient State Wrapper abort completion exception "
        "exceptions finalize health_check initialize nested_restarter rank_assignment state terminate"
    ),
    "seamark.inprocess.health_check": "CudaHealthCheck FaultCounter FaultCounterExceeded HealthCheck",
    "seamark.inprocess.rank_assignment": (
        "ActivateAllRanks ActiveWorldSizeDivisibleBy Assignment FillGaps FilterCountGroupedByKey "
        "FilterGroupedByKey Layer LayerFlag MaxActiveWorldSize Place RankAssignment RankDiscarded RankFilter Ranks "
        "ShiftRanks Tree assign keys_of"
    ),
    "seamark.integrations.accelerate": "live_state",
    "seamark.integrations.lightning": "AutoResume SeamarkCallback fit",
    "seamark.integrations.torchtitan": "enable_auto_resume",
    "seamark.integrations.transformers": "AutoResume SeamarkCallback train",
    "seamark.live.live": "Live",
    "seamark.manager": "CommitFailures HealingError ManagedWork Manager ManagerError Quorum QuorumTimeout",
    "seamark.torchft": (
        "DiLoCo DistributedDataParallel DistributedSampler LocalSGD Manager Optimizer ProcessGroupBabyGloo "
        "ProcessGroupBabyNCCL ProcessGroupBabyXCCL ProcessGroupGloo ProcessGroupNCCL ProcessGroupXCCL WorldSizeMode "
        "checkpointing data ddp local_sgd manager optim process_group"
    ),
    "seamark.torchft.data": "DistributedSampler",
    "seamark.torchft.ddp": "DistributedDataParallel",
    "seamark.torchft.local_sgd": "LocalSGD",
    "seamark.torchft.manager": "Manager WorldSizeMode chosen_lighthouse",
    "seamark.torchft.optim": "Optimizer OptimizerWrapper",
    "seamark.torchft.process_group": (
        "ProcessGroupBabyGloo ProcessGroupBabyNCCL ProcessGroupBabyXCCL ProcessGroupGloo ProcessGroupNCCL "
        "ProcessGroupXCCL"
    ),
    "seamarkd.lighthouse": "Served serve",
}
REMOVED = re.compile(
    r"seamark\.live\.live\.Live\.(close_loaders|report|update)\b|[\w.]+\.SeamarkCallback\.|.* --stop-if-different$"
)
"""The members of the last release that may be gone. The changelog has their upgrade steps."""
CHECK = """
import importlib
for name, pinned in {public}.items():
    module = importlib.import_module(name)
    gone = [wanted for wanted in pinned.split() if not hasattr(module, wanted)]
    new = set(getattr(module, "__all__", ())) - set(pinned.split())
    if gone or new:
        print(name, "has lost", gone, "and has the unpinned names", new)
"""


def test_the_public_modules_have_the_pinned_names_and_export_no_others() -> None:
    """In a process of its own, because importing ``seamark.autorestart`` or a framework changes the process."""
    done = subprocess.run(
        [sys.executable, "-c", CHECK.format(public=PUBLIC)], capture_output=True, text=True, check=True
    )
    assert done.stdout == ""


def surface(**variables: str) -> set[str]:
    command = [sys.executable, PROGRAMS / "public_surface.py", *PUBLIC]
    return set(subprocess.check_output(command, env=os.environ | variables, text=True).splitlines())


def test_all_members_arguments_commands_and_flags_of_the_last_release_are_kept(tmp_path: Path) -> None:
    with zipfile.ZipFile(released_wheel("0.7.0")) as wheel:
        wheel.extractall(tmp_path)
    released, today = surface(PYTHONPATH=str(tmp_path)), surface()
    assert {"seamark.track takes save_every", "seamark.Tracked.epochs", "seamark run --auto-resume"} <= released
    released.remove(f"imported from {tmp_path}")
    lost = [line for line in released - today if " needs " not in line and not REMOVED.match(line)]
    assert sorted(lost) == []
    assert sorted(line for line in today - released if " needs " in line and line.split()[0] in released) == []


@pytest.mark.parametrize("module", [name for name in PUBLIC if name.startswith("seamark.")])
def test_the_package_says_that_the_module_is_public(module: str) -> None:
    name = module.removeprefix("seamark.")
    if name.startswith(("inprocess.", "torchft.")):
        name = name.partition(".")[0]
    assert name in seamark.__doc__.partition("Public are")[2]
