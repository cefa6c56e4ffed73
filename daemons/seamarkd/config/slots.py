"""The GPUs of an agent, and the default of ``agent.slots``.

The default is one worker per GPU. Without GPUs, it is one per CPU, and at least 8.

GPUs are counted by their device files. torch and the driver would create a CUDA context in the agent, which takes GPU
memory from the workers.
"""

from __future__ import annotations

import math
import os
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import NamedTuple

FEWEST_WITHOUT_GPUS = 8
CUDA_VARIABLE = "CUDA_VISIBLE_DEVICES"
NVIDIA_VARIABLES = (CUDA_VARIABLE,)
AMD_VARIABLES = ("HIP_VISIBLE_DEVICES", "ROCR_VISIBLE_DEVICES", CUDA_VARIABLE)
"""The environment variables that select AMD GPUs. As in torch, the first one that is set is used."""
ORDER_VARIABLE = "CUDA_DEVICE_ORDER"
"""The environment variable that determines which GPU a device index refers to."""


class Gpus(NamedTuple):
    """The GPUs of a host."""

    installed: int = 0
    visible: int = 0
    """The number of GPUs visible to workers."""
    variable: str = ""
    """The environment variable that restricts the visible GPUs, or an empty string."""
    mig_devices: int = 0


class AgentGpus(NamedTuple):
    """The GPUs that an agent can assign to jobs. The default value has no GPUs."""

    names: tuple[str, ...] = ()
    variables: tuple[str, ...] = NVIDIA_VARIABLES
    """The environment variables that select GPUs of this vendor."""
    environment: tuple[tuple[str, str], ...] = ()
    """The agent's GPU selection and ordering environment variables, which determine what ``names`` refer to."""

    @property
    def known(self) -> bool:
        """Whether the agent has GPUs, or was told to use none."""
        return bool(self.names or first_set(dict(self.environment), self.variables))


def automatic_slots(gpus: Gpus, processors: int) -> int:
    """Returns a node's number of worker slots when ``agent.slots`` is not set."""
    return gpus.visible or max(FEWEST_WITHOUT_GPUS, processors)


def find_gpus(environ: Mapping[str, str], root: Path = Path("/"), *, rocm: bool | None = None) -> Gpus:
    """The GPUs that a process with this environment sees; ``root`` has ``/dev``, ``/proc`` and ``/sys``.

    AMD GPUs count only if torch is built for ROCm, because many CPUs have an integrated AMD GPU.
    """
    installed, variables = _installed(root, rocm)
    if not installed:
        return Gpus()
    variable = first_set(environ, variables)
    visible = visible_devices(installed, environ[variable]) if variable else installed
    mig_devices = sum(1 for _ in root.glob("proc/driver/nvidia/capabilities/gpu*/mig/gi*/ci*/access"))
    return Gpus(installed, visible, variable, mig_devices)


def agent_gpus(environ: Mapping[str, str], root: Path = Path("/"), *, rocm: bool | None = None) -> AgentGpus:
    """Returns an agent's GPUs: those selected by CUDA_VISIBLE_DEVICES or its equivalent, otherwise all of the host.

    If there are no GPU device files, as in WSL, the environment variable is trusted.
    """
    installed, variables = _installed(root, rocm)
    variable = first_set(environ, variables)
    names = _selected(installed or math.inf, environ[variable]) if variable else map(str, range(installed))
    environment = tuple((name, environ[name]) for name in (*variables, ORDER_VARIABLE) if name in environ)
    return AgentGpus(tuple(names), variables, environment)


def first_set(environ: Mapping[str, str], variables: Sequence[str]) -> str:
    """The first of these variables that is set; empty if none is."""
    return next((name for name in variables if name in environ), "")


def named_gpus(environ: Mapping[str, str], variables: Sequence[str]) -> list[str] | None:
    """Returns the unvalidated GPU names in the first of ``variables`` that is set, or None if none is set."""
    variable = first_set(environ, variables)
    return [name.strip() for name in environ[variable].split(",") if name.strip()] if variable else None


def is_gpu_name(name: str, installed: float = math.inf) -> bool:
    """Whether this is the number of an installed GPU, a UUID, or the name of a MIG device."""
    # The length is limited because Python refuses to convert a number with thousands of digits.
    is_number = name.isascii() and name.isdecimal() and len(name) < 10 and int(name) < installed
    return is_number or name.startswith(("GPU-", "MIG-"))


def visible_devices(installed: int, names: str) -> int:
    """How many of the installed GPUs a list such as CUDA_VISIBLE_DEVICES selects."""
    return len(_selected(installed, names))


def _selected(installed: float, names: str) -> list[str]:
    """Returns the GPUs selected by a list such as CUDA_VISIBLE_DEVICES.

    As in CUDA, the list ends before the first invalid name, and a list with a repeated name selects nothing.
    """
    found: list[str] = []
    for name in (part.strip() for part in names.split(",")):
        if not is_gpu_name(name, installed):
            break
        if name in found:
            return []
        found.append(name)
    return found


def _installed(root: Path, rocm: bool | None) -> tuple[int, tuple[str, ...]]:
    """How many GPUs have device files, and the variables that select from them."""
    nvidia = sum(path.name[len("nvidia") :].isdecimal() for path in root.glob("dev/nvidia*"))
    amd = 0 if nvidia else sum(_is_amd_gpu(path, root) for path in root.glob("sys/class/kfd/kfd/topology/nodes/*"))
    if amd and (_torch_for_rocm() if rocm is None else rocm):
        return amd, AMD_VARIABLES
    return nvidia, NVIDIA_VARIABLES


def _is_amd_gpu(node: Path, root: Path) -> bool:
    """Whether a node of AMD's driver is a GPU to which this container has access."""
    try:
        if int((node / "gpu_id").read_text()) == 0:
            return False
        properties = dict(line.split(maxsplit=1) for line in (node / "properties").read_text().splitlines())
    except (OSError, ValueError):
        return False
    return os.path.exists(root / f"dev/dri/renderD{properties.get('drm_render_minor', '')}")


def _torch_for_rocm() -> bool:
    from importlib.metadata import PackageNotFoundError, version  # slow to import, and only needed with AMD GPUs

    try:
        return "rocm" in version("torch")
    except PackageNotFoundError:
        return False
