"""Lists this host's GPUs, and sets the environment variables that make a job's GPUs visible to its workers.

``coordinator/model/nodes/gpus.py`` assigns the GPUs.
"""

from __future__ import annotations

import contextlib
import os
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import NamedTuple

from seamarkd.config.slots import CUDA_VARIABLE, AgentGpus, first_set, named_gpus


class UsableGpu(NamedTuple):
    """An NVIDIA GPU. ``address`` is on the PCI bus, and ``is_divided`` says whether it has MIG devices."""

    address: str
    uuid: str
    is_divided: bool


def usable_gpus(root: Path) -> list[UsableGpu]:
    """The GPUs that this process may open, in the order of the PCI bus, in which CUDA numbers GPUs of the same model.

    Under Slurm's ConstrainDevices, inaccessible GPUs still have device files, but CUDA gives them no index.
    """
    driver, found = root / "proc/driver/nvidia", []
    for file in sorted(driver.glob("gpus/*/information")):
        with contextlib.suppress(OSError):
            lines = (line.partition(":") for line in file.read_text().splitlines())
            facts = {name: value.strip() for name, _, value in lines}
            minor = facts.get("Device Minor", "?")
            if os.access(root / f"dev/nvidia{minor}", os.R_OK | os.W_OK):
                is_divided = any(driver.glob(f"capabilities/gpu{minor}/mig/gi*"))
                found.append(UsableGpu(file.parent.name, facts.get("GPU UUID", ""), is_divided))
    return found


def job_environment(env: Mapping[str, str], gpus: AgentGpus, assigned: Sequence[str] | None) -> dict[str, str]:
    """Returns a job's environment on this node, with all of the agent's GPUs visible and the job's listed first.

    Args:
        env: the environment with which the job was submitted.
        gpus: the agent's GPUs.
        assigned: the job's GPUs, by local rank. None: the job has none assigned, and keeps its environment.
    """
    if assigned is None:
        return dict(env)
    of_agent = {name: value for name, value in env.items() if name not in gpus.variables} | dict(gpus.environment)
    return _showing(of_agent, gpus.variables, [*assigned, *(gpu for gpu in gpus.names if gpu not in assigned)])


def with_single_gpu(env: Mapping[str, str], variables: Sequence[str], local_rank: int) -> dict[str, str]:
    """Returns ``env`` with only the GPU of ``local_rank`` visible, or with no GPU if there are too few."""
    names = named_gpus(env, variables)
    return _showing(env, variables, [str(local_rank)] if names is None else names[local_rank : local_rank + 1])


def _showing(env: Mapping[str, str], variables: Sequence[str], names: Sequence[str]) -> dict[str, str]:
    # Beside one of AMD's variables, CUDA's would contradict the new list, or select from it once more.
    others = {name: value for name, value in env.items() if name != CUDA_VARIABLE}
    return others | {first_set(env, variables) or CUDA_VARIABLE: ",".join(names)}
