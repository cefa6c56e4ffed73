"""The names that programs may import. A release adds to them, and never removes one."""

from __future__ import annotations

import ast
import os
import subprocess
import sys
import zipfile
from pathlib import Path

import pytest

import seamark
from support.checkout import PROGRAMS, ROOT
from support.released import released_wheel

PUBLIC = {
    "seamark": (
        "CallWrapper EventsLost FailureListener Manager RestartAbort RestartError ResultBatch Results ResultsError "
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
    "seamark.listener": "FailureListener",
    "seamark.live.live": "Live",
    "seamark.manager": "CommitFailures HealingError ManagedWork Manager ManagerError Quorum QuorumTimeout",
    "seamark.preemption": "EXIT_CODE attach end_at_sigterm has_sigterm on_preemption preempted take_sigterm_back",
    "seamark.runtime_config": "RuntimeConfig",
    "seamark.sections": "forget_open_sections section",
    "seamark.shard_dataset": "ShardBatch ShardDataset",
    "seamark.sharding": (
        "Batch HostLeaves Line Shard ShardError Shards abandon described report_exception report_failure shards "
        "watch_exceptions"
    ),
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
    with zipfile.ZipFile(released_wheel("0.6.0")) as wheel:
        wheel.extractall(tmp_path)
    released, today = surface(PYTHONPATH=str(tmp_path)), surface()
    assert {"seamark.track takes save_every", "seamark.Tracked.epochs", "seamark run --auto-resume"} <= released
    released.remove(f"imported from {tmp_path}")
    assert sorted(line for line in released - today if " needs " not in line) == []
    assert sorted(line for line in today - released if " needs " in line and line.split()[0] in released) == []


@pytest.mark.parametrize("module", [name for name in PUBLIC if name.startswith("seamark.")])
def test_the_package_says_that_the_module_is_public(module: str) -> None:
    name = module.removeprefix("seamark.")
    if name.startswith(("inprocess.", "torchft.")):
        name = name.partition(".")[0]
    assert name in seamark.__doc__.partition("Public are")[2]


def test_each_client_module_that_0_2_0_imports_late_is_at_its_place() -> None:
    """After an upgrade, its running ranks import the new files by the old paths.

    What one of its modules imports at the top is loaded with it, and may move.
    """
    with zipfile.ZipFile(released_wheel("0.2.0")) as wheel:
        sources = {name: ast.parse(wheel.read(name)) for name in wheel.namelist() if name.endswith(".py")}
    late = set()
    for tree in sources.values():
        for_types = [node for block in tree.body if isinstance(block, ast.If) for node in block.body]
        for node in (node for node in ast.walk(tree) if node not in tree.body + for_types):
            if isinstance(node, ast.ImportFrom):
                late |= {node.module or "", *(f"{node.module}.{alias.name}" for alias in node.names)}
            elif isinstance(node, ast.Import):
                late |= {alias.name for alias in node.names}
            elif isinstance(node, ast.Constant) and isinstance(node.value, str):
                late.add(node.value)
    paths = {f"{module.replace('.', '/')}.py" for module in late if module.startswith("seamark.")} & sources.keys()
    assert "seamark/live/live.py" in paths
    assert [path for path in sorted(paths) if not (ROOT / "client" / path).exists()] == []


AS_FORK_SERVER = """
import importlib, sys
assert importlib.import_module("seamark.integrations.auto_resume").install
hooks = sys.modules["seamark.integrations.own_loops.hooks"]
assert hooks.running_script and hooks.with_hooks
assert importlib.import_module("seamark._worker.outage_report").report_if_outage
assert importlib.import_module("seamark._worker.user_stops").note_debugger_quit
assert "torch" not in sys.modules
"""


def test_the_fork_servers_of_all_releases_find_what_they_call_by_name() -> None:
    """A job's interpreter may have another release than the daemons."""
    subprocess.run([sys.executable, "-c", AS_FORK_SERVER], check=True)


AFTER_UPGRADE = """
import sys, seamark.inprocess.wrapper, seamark.live.live
for name, package in list(sys.modules.items()):
    if name.partition(".")[0] == "seamark" and hasattr(package, "__path__"):
        package.__path__[:] = [f"{sys.argv[1]}/{name.replace('.', '/')}"]
import seamark.sharded.collecting, seamark.manager, seamark.listener, seamark.fault_tolerance
assert seamark._worker.stops.interrupt.RestartInterrupt is seamark.inprocess.exceptions.RestartInterrupt
assert seamark.fault_tolerance.worker_page is seamark.canaries.worker_page
import seamark._worker.connection.agent_client
from seamark.protocol.legacy import as_shared_state
from seamark.protocol.messages.reports import Note, RankReport
assert as_shared_state(RankReport('job', 'member', 'incarnation', Note('a text'))).job == 'job'
"""


def test_new_files_in_a_running_rank_of_0_2_0_use_its_exceptions_and_its_progress_page(tmp_path: Path) -> None:
    with zipfile.ZipFile(released_wheel("0.2.0")) as wheel:
        wheel.extractall(tmp_path)
    subprocess.run([sys.executable, "-c", AFTER_UPGRADE, ROOT / "client"], cwd=tmp_path, check=True)
