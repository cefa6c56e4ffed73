"""The process group in which the ranks agree, vote and send states: always Gloo, with tensors in the host's memory.

Over NCCL, a second fault would block the ranks while they make a communicator, and an abort would leave wrong bytes
without an error. NCCL would also need ``torch.cuda.set_device``.

A rank connects only to its neighbours in a tree (``collectives.py``), and to the ranks with which it exchanges a state.
Before torch 2.8, Gloo itself connects every two ranks.
"""

from __future__ import annotations

import contextlib
import functools
import io
import os
import weakref
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from datetime import timedelta
from typing import Any, cast

import torch
import torch.distributed as dist

from seamark._base.patching import patch
from seamark._base.proofs import warn_of_relay
from seamark._base.rank_tree import Decision, Reduction, Runs, column_sums, neighbours_of
from seamark._torch import collectives, communicators, nccl
from seamark._torch.distributed import OWN_GROUPS
from seamark._torch.gloo_sockets import Creation, GlooLoop, GroupWatch
from seamark._torch.init_again import destroy_without_deadlock
from seamark._torch.membership import check_peer, job_secret
from seamark._torch.private_sockets import keep_from_children

DESCRIPTION = OWN_GROUPS
BACKGROUND = f"{OWN_GROUPS} snapshots"
TIMEOUT = timedelta(days=1)
"""The timeout of Seamark's process groups.

It is long because a rank may evaluate for hours while the others wait for its vote. Hangs are detected separately.
"""


@dataclass
class _Links:
    """The event loops of one of Seamark's groups, the peers that are checked, and whether a relay was reported."""

    loops: list[GlooLoop]
    peers: set[int] = field(default_factory=set)
    is_relayed: bool = False


_owners: dict[str, weakref.ref[object]] = {}
"""A weak reference to the owner of each background group, keyed by group name."""
_usable: weakref.WeakKeyDictionary[Any, _Links] = weakref.WeakKeyDictionary()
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


def group_for(owner: object, interface: str = "", peers: Iterable[int] = ()) -> Any:
    """Creates a process group for a background thread, or returns None for a single rank.

    Must be called on all ranks. Once ``owner`` is freed, the next call destroys the group. ``interface`` selects a
    network interface other than the default. ``peers`` is as for `connect`.
    """
    for group in _own_groups(BACKGROUND):
        if _owners[group.group_name]() is None:
            dist.destroy_process_group(group)
    if world_size() == 1:
        return None
    # ``new_group`` ignores Gloo's options.
    with _variable("GLOO_SOCKET_IFNAME", interface) if interface else contextlib.nullcontext():
        group = _new_group(BACKGROUND)
        connect(peers, group)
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
def _variable(variable: str, value: str) -> Iterator[None]:
    """Sets an environment variable within the block."""
    before = os.environ.get(variable)
    try:
        os.environ[variable] = value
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
    creation = Creation(world_size())
    try:
        dist.set_debug_level(dist.DebugLevel.INFO if level == dist.DebugLevel.DETAIL else level)
        before = set(os.listdir("/proc/self/task"))
        with _variable("TORCH_GLOO_LAZY_INIT", "1"):
            group = dist.new_group(backend="gloo", timeout=TIMEOUT, group_desc=description)
        _threads[description] = set(os.listdir("/proc/self/task")) - before
    finally:
        dist.set_debug_level(level)
    creation.end()
    links = _Links(creation.loops())
    relayed = _check_peers(group, links, neighbours_of(own_rank(), world_size()))
    links.is_relayed = bool(job_secret() and totals([len(relayed)], group)[0])
    if links.is_relayed and own_rank() == 0:
        warn_of_relay()
    _usable[group] = links
    return group


def connect(peers: Iterable[int], group: Any = None) -> None:
    """Prepares point-to-point messages with these ranks. Each of them must make the same call with this rank."""
    group = group or host_group()
    if (links := _usable.get(group)) is None:
        return
    relayed = _check_peers(group, links, peers)
    if not links.is_relayed and any(peer > own_rank() for peer in relayed):
        warn_of_relay()


def _check_peers(group: Any, links: _Links, peers: Iterable[int]) -> list[int]:
    """Connects to the peers that are new, and returns those whose connection is relayed."""
    relayed = []
    # In ascending order, so that no two ranks wait for each other.
    new = sorted(set(peers) - links.peers)
    for peer in new:
        with GroupWatch.connecting(group.size(), links.loops):
            if check_peer(group, peer, links.loops):
                relayed.append(peer)
        links.peers.add(peer)
    if new:
        keep_from_children(links.loops)
    return relayed


def combine[T](value: T, merge: Callable[[Sequence[T]], T], group: Any = None) -> T:
    """Reduces one picklable object per rank. ``merge`` must be associative, and gets its arguments in rank order."""
    if world_size() == 1:
        return merge([value])
    return cast(T, collectives.all_reduce(group or host_group(), value, Reduction(merge)))


def gather(value: Any, group: Any = None) -> list[Any]:
    """All-gathers one picklable object per rank, and returns the objects in rank order.

    Equal values travel once, and are one object in the result. For values that differ by rank, prefer `decide`.
    """
    return combine(Runs.of([value]), Runs.joined, group).values() if world_size() > 1 else [value]


def hand_out[T, Answer](value: T, rule: Callable[[list[T]], Sequence[Answer]], group: Any = None) -> Answer:
    """Has rank 0 map the values of all ranks to an answer for each, and returns this rank's answer."""
    if world_size() == 1:
        return rule([value])[0]
    return cast(Answer, Decision.own(collectives.all_reduce(group or host_group(), Runs.of([value]), Decision(rule))))


def decide[T, Answer](value: T, rule: Callable[[list[T]], Answer], group: Any = None) -> Answer:
    """Has rank 0 map the values of all ranks to one answer, and returns it."""
    return hand_out(value, lambda values: [rule(values)] * len(values), group)


def of_rank[T](source: int, value: T, group: Any = None) -> T:
    """Returns the ``value`` of the rank ``source``. Unlike a broadcast, it waits for all ranks."""
    own = [value] if own_rank() == source else []
    return combine(own, lambda parts: [each for part in parts for each in part], group)[0]


def barrier(group: Any = None) -> None:
    """Waits for all ranks."""
    totals([], group)


def totals(numbers: Sequence[int], group: Any = None) -> list[int]:
    """The sum of each number over all ranks, in 64 bits."""
    return combine(list(numbers), column_sums, group)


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
