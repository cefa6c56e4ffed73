"""The process group in which the ranks agree, vote and send states: always Gloo, with tensors in the host's memory.

Over NCCL, a second fault would block the ranks while they make a communicator, and an abort would leave wrong bytes
without an error. NCCL would also need ``torch.cuda.set_device``.
"""

from __future__ import annotations

import functools
from collections.abc import Callable, Iterable
from datetime import timedelta
from typing import Any

import torch
import torch.distributed as dist

from seamark.inprocess import communicators, nccl

DESCRIPTION = "seamark"
TIMEOUT = timedelta(days=1)
"""A rank may evaluate for hours while the others wait for its vote. Hangs are found in another way."""


def host_group() -> Any:
    """The default group if it takes tensors on the CPU, otherwise one of Seamark's own. All ranks make it together."""
    # At this level, torch compares the ranks' counts of operations, which differ once two ranks have sent a state.
    checks_counts = dist.get_debug_level() == dist.DebugLevel.DETAIL
    if "cpu:" in dist.get_backend_config() and not checks_counts:
        return dist.group.WORLD
    for group in dist.distributed_c10d._world.pg_map:
        if group.group_desc == DESCRIPTION:
            return group
    level = dist.get_debug_level()
    try:
        dist.set_debug_level(dist.DebugLevel.INFO if checks_counts else level)
        return dist.new_group(backend="gloo", timeout=TIMEOUT, group_desc=DESCRIPTION)
    finally:
        dist.set_debug_level(level)


def gather(value: Any) -> list[Any]:
    """The value of each rank, by rank."""
    found: list[Any] = [None] * dist.get_world_size()
    dist.all_gather_object(found, value, group=host_group())
    return found


def total(number: int) -> int:
    """The sum of a number over all ranks."""
    numbers = torch.tensor([number], device="cpu")
    dist.all_reduce(numbers, group=host_group())
    return int(numbers)


def connect_ahead(parameters: Iterable[Any], given_up: Callable[[], bool]) -> None:
    """Makes the NCCL communicators that these parameters need. All ranks call this together.

    Otherwise DDP or FSDP2 would make them, and a fault at that moment would block this process with its state for good.
    """
    on_gpu = [parameter for parameter in parameters if parameter.is_cuda]
    if not all(gather(bool(on_gpu))):
        return
    meshes = dict.fromkeys(parameter.device_mesh for parameter in on_gpu if hasattr(parameter, "device_mesh"))
    groups = [group for mesh in meshes for group in mesh.get_all_groups()] or [dist.group.WORLD]
    number = torch.zeros(1, device=on_gpu[0].device)
    for group in dict.fromkeys(groups):
        if group in nccl.groups() and group.size() > 1:
            first_collective = functools.partial(dist.all_reduce, number, group=group)
            communicators.connect(nccl.backend_of(group), number.device, first_collective, given_up)
