"""The process group in which the ranks agree, vote and send states: always Gloo, with tensors in the host's memory.

Over NCCL, a second fault would block the ranks while they make a communicator, and an abort would leave wrong bytes
without an error. NCCL would also need ``torch.cuda.set_device``.
"""

from __future__ import annotations

import contextlib
import functools
import io
import os
import weakref
from collections.abc import Callable, Iterable, Iterator, Sequence
from datetime import timedelta
from typing import Any

import torch
import torch.distributed as dist

from seamark._base.patching import patch
from seamark._torch import communicators, nccl
from seamark._torch.distributed import OWN_GROUPS
from seamark._torch.gloo_sockets import Creation
from seamark._torch.init_again import destroy_without_deadlock
from seamark._torch.membership import check_members, job_secret

DESCRIPTION = OWN_GROUPS
BACKGROUND = f"{OWN_GROUPS} snapshots"
TIMEOUT = timedelta(days=1)
"""The timeout of Seamark's process groups.

It is long because a rank may evaluate for hours while the others wait for its vote. Hangs are detected separately.
"""

_owners: dict[str, weakref.ref[object]] = {}
"""A weak reference to the owner of each background group, keyed by group name."""
_usable: weakref.WeakSet[Any] = weakref.WeakSet()
"""Seamark's usable process groups. Excludes groups that failed the membership check, which torch still lists."""

# A keeper does this for its own workers, but not for the ranks of another launcher.
destroy_without_deadlock(dist.distributed_c10d)

_threads: dict[str, set[str]] = {}
"""By the description of one of Seamark's groups, the ids of its threads."""


def own_rank() -> int:
    """Returns this process's rank, or 0 without a process group."""
    return int(dist.get_rank()) if dist.is_initialized() else 0


def world_size() -> int:
    """Returns the number of ranks, or 1 without a process group."""
    return int(dist.get_world_size()) if dist.is_initialized() else 1


def host_group() -> Any:
    """Returns Seamark's process group for CPU tensors.

    The first call creates it and must be made on all ranks. If there is no job secret to check, the default group is
    used where suitable.
    """
    if not job_secret() and "cpu:" in dist.get_backend_config() and dist.get_debug_level() != dist.DebugLevel.DETAIL:
        return dist.group.WORLD
    return next(iter(_own_groups(DESCRIPTION)), None) or _new_group(DESCRIPTION)


def group_for(owner: object, interface: str = "") -> Any:
    """Creates a process group for a background thread, or returns None for a single rank.

    Must be called on all ranks. Once ``owner`` is freed, the next call destroys the group. ``interface`` selects a
    network interface other than the default.
    """
    for group in _own_groups(BACKGROUND):
        if _owners[group.group_name]() is None:
            dist.destroy_process_group(group)
    if world_size() == 1:
        return None
    with _gloo_on(interface) if interface else contextlib.nullcontext():
        group = _new_group(BACKGROUND)
    _owners[group.group_name] = weakref.ref(owner)
    return group


def foreground_groups() -> list[Any]:
    """All process groups but those of `group_for`."""
    return [group for group in _groups() if group.group_desc != BACKGROUND]


def _groups() -> list[Any]:
    return list(dist.distributed_c10d._world.pg_map)


def _own_groups(description: str) -> list[Any]:
    return [group for group in _groups() if group.group_desc == description and group in _usable]


@contextlib.contextmanager
def _gloo_on(interface: str) -> Iterator[None]:
    """Sets ``GLOO_SOCKET_IFNAME`` within the block, because ``new_group`` ignores Gloo options."""
    variable = "GLOO_SOCKET_IFNAME"
    before = os.environ.get(variable)
    try:
        os.environ[variable] = interface
        yield
    finally:
        if before is None:
            os.environ.pop(variable, None)
        else:
            os.environ[variable] = before


def seconds_of_own_groups() -> float:
    """Returns the CPU seconds used by the threads of Seamark's groups. Gloo wakes one per group every 10 ms."""
    nanoseconds = 0
    for thread in set[str]().union(*_threads.values()):
        with contextlib.suppress(OSError), io.FileIO(f"/proc/self/task/{thread}/schedstat") as file:
            nanoseconds += int(file.read().split()[0])
    return nanoseconds / 1e9


def _new_group(description: str) -> Any:
    # At the level DETAIL, torch compares the ranks' counts of operations, which differ once two have sent a state.
    level = dist.get_debug_level()
    creation = Creation(world_size()) if job_secret() and world_size() > 1 else None
    try:
        dist.set_debug_level(dist.DebugLevel.INFO if level == dist.DebugLevel.DETAIL else level)
        before = set(os.listdir("/proc/self/task"))
        group = dist.new_group(backend="gloo", timeout=TIMEOUT, group_desc=description)
        _threads[description] = set(os.listdir("/proc/self/task")) - before
    finally:
        dist.set_debug_level(level)
    if creation:
        creation.end()
        check_members(group, creation.loops())
    _usable.add(group)
    return group


def gather(value: Any, group: Any = None) -> list[Any]:
    """All-gathers one picklable object per rank, and returns the objects in rank order."""
    found: list[Any] = [value] * world_size()
    if len(found) > 1:
        dist.all_gather_object(found, value, group=group or host_group())
    return found


def totals(numbers: Sequence[int], group: Any = None) -> list[int]:
    """The sum of each number over all ranks, in 64 bits."""
    sums = torch.tensor(numbers, dtype=torch.int64, device="cpu")
    if world_size() > 1:
        dist.all_reduce(sums, group=group or host_group())
    return list(sums.tolist())


def total(number: int) -> int:
    """Returns the sum of ``number`` over all ranks, computed in 64 bits."""
    return totals([number])[0]


def on_all_ranks(holds: bool) -> bool:
    """Whether ``holds`` is true on every rank. Must be called on all ranks."""
    return not total(int(not holds))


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


def default_store() -> Any:
    """Returns the store of the default process group."""
    return dist.distributed_c10d._get_default_store()


def after_each_default_group(then: Callable[[Any, int], None]) -> None:
    """Makes every later ``init_process_group`` call ``then`` with the default store and the world size."""
    c10d = dist.distributed_c10d
    original = c10d._update_default_pg

    def update(group: Any) -> None:
        original(group)
        if isinstance(group, dist.ProcessGroup) and dist.get_backend(group) != "fake":
            then(default_store(), group.size())

    patch(c10d, "_update_default_pg", update)
