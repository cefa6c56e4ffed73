"""Resolves ``--nproc-per-node`` to a worker count, and builds the workers' environment.

Workers get the environment of ``seamark run``, the ``--env`` assignments, and the environment variables that torchrun
sets. The agent adds the variables that depend on a worker's placement (``agent/actions/start_workers.py``).
TORCH_NCCL_ASYNC_ERROR_HANDLING, which torchrun also sets, is left to ``seamark._torch.nccl``.
"""

from __future__ import annotations

import os
import subprocess
from collections.abc import Iterable, Mapping, Sequence
from pathlib import Path
from typing import Literal, cast, get_args

import click

from seamark._base.environment import (
    CHECKPOINT_DIR,
    CHOSEN_THREADS,
    COMMAND,
    VIRTUAL_LOCAL_RANK,
    WORKER,
)
from seamark._base.job_settings import (
    TRAINER_DIR,
    check_settings,
)
from seamark._base.unknown_variables import unknown_variables
from seamark._objects.credentials import FIRST_ACCESS
from seamark._objects.locations import problem_with
from seamark._protocol.messages import CoordinatorStatus, StatusRequest
from seamarkd.common.stored_variables import OF_OPTIONS
from seamarkd.config.loading import VARIABLES
from seamarkd.config.slots import Gpus, find_gpus, visible_devices
from seamarkd.remote.client import ask_coordinator
from seamarkd.runtime.echo import echo

Counted = Literal["gpu", "cpu", "auto", "xpu"]
MAX_WORKERS = 1_000
VISIBLE = "CUDA_VISIBLE_DEVICES"
COUNT_DEVICES = "import torch; print(torch.{}.device_count())"


class WorkerCount(click.ParamType["int | Counted"]):
    """The click type of ``--nproc-per-node``: a number of workers, or the kind of device to count."""

    name = "N|gpu|cpu|auto|xpu"

    def convert(self, value: object, param: click.Parameter | None, ctx: click.Context | None) -> int | Counted:
        """Parses a worker count or a device kind. Raises click.BadParameter for an invalid value."""
        if value in get_args(Counted):
            return cast(Counted, value)
        try:
            return int(click.IntRange(1, MAX_WORKERS).convert(cast(int, value), param, ctx))
        except click.BadParameter as error:
            self.fail(f"{error.message.rstrip('.')}: write a number, gpu, cpu, auto or xpu", param, ctx)


def count_workers(asked: int | Counted, min_nodes: int, config: Path | None, python: str, *, standalone: bool) -> int:
    """Returns the number of workers per node.

    Args:
        asked: the value of ``--nproc-per-node``.
        min_nodes: MIN of ``--nnodes``.
        config: the configuration file of the cluster whose nodes are queried.
        python: the workers' interpreter, which has torch.
        standalone: the job runs on this host alone.

    Raises:
        click.UsageError: no requested device or no node is available.
        UnreachableError: the coordinator does not answer.
    """
    if isinstance(asked, int):
        return asked
    if asked == "xpu":
        return intel_gpus(python)
    if standalone:
        gpus = find_gpus(os.environ)
        if asked == "gpu" or (asked == "auto" and gpus.installed):
            # The device files don't show MIG, or the GPUs that a cgroup hides.
            gpus = gpus._replace(visible=devices_of_torch(python, "cuda"))
        return on_this_host(asked, gpus, len(os.sched_getaffinity(0)))
    nodes = ask_coordinator(config, StatusRequest, CoordinatorStatus).nodes
    slots = [node.slots for node in nodes if not (node.draining or node.unhealthy or node.quarantine)]
    return on_nodes(asked, slots, min_nodes, os.environ)


def on_this_host(kind: Counted, gpus: Gpus, processors: int) -> int:
    """Returns the number of workers for a standalone job, from this host's GPU or CPU count.

    Raises:
        click.UsageError: ``kind`` is "gpu", but no GPU is visible.
    """
    if kind == "gpu" and not gpus.visible:
        hidden = f" that {gpus.variable} shows" if gpus.variable else ""
        raise click.UsageError(f"--nproc-per-node gpu: this host has no GPU{hidden}: write a number, or cpu")
    return min(MAX_WORKERS, processors if kind == "cpu" else gpus.visible or processors)


def on_nodes(kind: Counted, slots: Iterable[int], min_nodes: int, environ: Mapping[str, str]) -> int:
    """Returns the workers per node for a cluster job: the number of slots that at least ``min_nodes`` nodes have.

    A node has a slot for each GPU, or without GPUs for each CPU. The job's CUDA_VISIBLE_DEVICES may allow fewer.

    Raises:
        click.UsageError: no slots are available, or ``kind`` is "gpu" but no GPU is visible.
    """
    most_first = sorted(slots, reverse=True)[:min_nodes]
    if not most_first or not most_first[-1]:
        raise click.UsageError(f"--nproc-per-node {kind}: the cluster has no node for new jobs: write a number")
    count = min(MAX_WORKERS, most_first[-1])
    if kind == "cpu" or VISIBLE not in environ:
        return count
    visible = visible_devices(count, environ[VISIBLE])
    if kind == "gpu" and not visible:
        raise click.UsageError(f"--nproc-per-node gpu: {VISIBLE} shows no GPU: write a number, or cpu")
    return visible or count


def devices_of_torch(python: str, module: str) -> int:
    """Returns the number of devices that ``torch.<module>`` finds on this host, as torchrun does."""
    done = subprocess.run([python, "-c", COUNT_DEVICES.format(module)], capture_output=True, text=True, check=False)
    count = done.stdout.strip().rpartition("\n")[2]
    return int(count) if done.returncode == 0 and count.isdecimal() else 0


def intel_gpus(python: str) -> int:
    """Returns the number of Intel GPUs on this host.

    Raises:
        click.UsageError: torch finds no Intel GPU.
    """
    count = devices_of_torch(python, "xpu")
    if not count:
        raise click.UsageError("--nproc-per-node xpu: torch finds no Intel GPU on this host: write a number")
    return min(MAX_WORKERS, count)


def worker_environment(
    environ: Mapping[str, str], assignments: Sequence[str], *, role: str, virtual_local_rank: bool
) -> dict[str, str]:
    """Returns the environment variables for a job's workers, and warns of unknown ``SEAMARK_`` variables.

    Args:
        environ: the command's own environment.
        assignments: ``NAME=VALUE`` of ``--env``.
        role: ROLE_NAME.
        virtual_local_rank: each worker has LOCAL_RANK 0.

    Raises:
        click.UsageError: an assignment has no name or no ``=``, or a setting of the job is not valid.
    """
    env = dict(environ)
    # This environment variable may contain the password of the cluster's database.
    env.pop("SEAMARK_COORDINATOR_DATABASE", None)
    env |= assigned_variables(assignments)
    for warning in unknown_variables(env, VARIABLES):
        echo(f"warning: {warning}", err=True)
    try:
        check_settings(env)
    except ValueError as problem:
        raise click.UsageError(str(problem)) from None
    if CHECKPOINT_DIR in env:
        env[CHECKPOINT_DIR] = os.path.expanduser(env[CHECKPOINT_DIR])
    for name in (CHECKPOINT_DIR, TRAINER_DIR.name):
        if reason := problem_with(env.get(name, "")):
            raise click.UsageError(f"{name}: {reason}")
    # Rank 0 creates the TCPStore at MASTER_PORT, so override any setting from an outer launcher.
    env |= {"ROLE_NAME": role, "TORCHELASTIC_USE_AGENT_STORE": "False"}
    for name in (*OF_OPTIONS, COMMAND, WORKER, CHOSEN_THREADS, FIRST_ACCESS):
        env.pop(name, None)
    return env | ({VIRTUAL_LOCAL_RANK: "1"} if virtual_local_rank else {})


def assigned_variables(assignments: Sequence[str]) -> dict[str, str]:
    """Returns the variables of ``--env``. Raises click.UsageError if an assignment has no name or no ``=``."""
    env = {}
    for number, assignment in enumerate(assignments, 1):
        name, equals, value = assignment.partition("=")
        if not equals or not name:
            # The message does not quote the text, which may be a secret.
            what = "name" if equals else "="
            raise click.UsageError(f"--env number {number} has no {what}: write NAME=VALUE")
        env[name] = value
    return env
