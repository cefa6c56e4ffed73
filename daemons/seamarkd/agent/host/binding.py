"""Computes the CPU affinity of each local rank of a job.

The modes are those of torchrun's ``--numa-binding``: a rank is bound to the NUMA node of its GPU. Ranks without a GPU
are spread over the nodes in order; torchrun raises an error there.
"""

from __future__ import annotations

import contextlib
import functools
import os
from collections import defaultdict
from collections.abc import Callable, Iterable, Sequence
from pathlib import Path

from msgspec import Struct

from seamark._protocol.messages import CpuBinding
from seamarkd.agent.host.gpus import usable_gpus

UNKNOWN = -1


class Cpu(Struct, frozen=True):
    """A logical CPU.

    Attributes:
        core: the lowest CPU number of the same core.
        cache: the lowest CPU number with the same last-level data cache.
    """

    number: int
    core: int
    cache: int
    node: int
    socket: int


class Topology(Struct, frozen=True):
    """The CPUs that this process may use, and the NUMA node and UUID of each GPU."""

    cpus: tuple[Cpu, ...]
    gpus: tuple[int, ...] = ()
    uuids: tuple[str, ...] = ()


def cpu_sets(topology: Topology, count: int, mode: CpuBinding) -> list[frozenset[int]]:
    """The CPUs of each local rank; no set is empty.

    Args:
        topology: has at least one CPU.
        count: how many ranks the job has on this host.
        mode: ``node``: all CPUs of the rank's NUMA node. ``socket``: all CPUs of that node's socket.
            ``exclusive``: cores of the node that no other rank has, if there are enough. ``core-complex``: cores that
            share a last-level cache. ``none``: all CPUs.
    """
    rank_nodes = _rank_nodes(topology, count)
    if mode == "none":
        return [_numbers(topology.cpus)] * count
    nodes = _grouped(topology.cpus, lambda cpu: cpu.node)
    if mode == "node":
        return [_numbers(nodes[node]) for node in rank_nodes]
    if mode == "socket":
        sockets = [{cpu.socket for cpu in nodes[node]} for node in rank_nodes]
        return [_numbers(cpu for cpu in topology.cpus if cpu.socket in group) for group in sockets]
    sets: list[frozenset[int]] = []
    for rank, node in enumerate(rank_nodes):
        index, sharing = rank_nodes[:rank].count(node), rank_nodes.count(node)
        if mode == "exclusive":
            cores = [group for _, group in sorted(_grouped(nodes[node], lambda cpu: cpu.core).items())]
            sets.append(_numbers(cpu for core in _share(cores, index, sharing) for cpu in core))
        else:
            groups = _grouped(nodes[node], lambda cpu: cpu.cache).items()
            largest_first = sorted(groups, key=lambda item: (-len(item[1]), item[0]))
            sets.append(_numbers(largest_first[index % len(largest_first)][1]))
    return sets


def _rank_nodes(topology: Topology, count: int) -> list[int]:
    """The NUMA node of each rank."""
    nodes = sorted({cpu.node for cpu in topology.cpus})
    spread = [nodes[rank * len(nodes) // count] for rank in range(count)]
    gpus = topology.gpus[:count]
    return [gpu if gpu in nodes else other for gpu, other in zip(gpus, spread, strict=False)] + spread[len(gpus) :]


def _share[T](cores: Sequence[T], index: int, count: int) -> Sequence[T]:
    """The cores of one of ``count`` ranks, evenly divided. If there are fewer cores than ranks, each rank gets one."""
    if len(cores) < count:
        return [cores[index % len(cores)]]
    each, more = divmod(len(cores), count)
    start = index * each + min(index, more)
    return cores[start : start + each + (index < more)]


def _grouped(cpus: Iterable[Cpu], key: Callable[[Cpu], int]) -> dict[int, list[Cpu]]:
    found: dict[int, list[Cpu]] = defaultdict(list)
    for cpu in cpus:
        found[key(cpu)].append(cpu)
    return found


def _numbers(cpus: Iterable[Cpu]) -> frozenset[int]:
    return frozenset(cpu.number for cpu in cpus)


def with_visible_gpus(topology: Topology, names: Sequence[str] | None) -> Topology:
    """Returns ``topology`` restricted to the GPUs in ``names``, in that order. None selects all GPUs."""
    return topology if names is None else Topology(topology.cpus, tuple(_node_of(topology, name) for name in names))


def _node_of(topology: Topology, name: str) -> int:
    """Returns a GPU's NUMA node, or ``UNKNOWN`` (as for a MIG device). As in CUDA, a UUID prefix is enough."""
    if name.isascii() and name.isdecimal():
        return topology.gpus[int(name)] if int(name) < len(topology.gpus) else UNKNOWN
    return next((topology.gpus[at] for at, uuid in enumerate(topology.uuids) if uuid.startswith(name)), UNKNOWN)


@functools.cache
def host_topology() -> Topology:
    """Returns this host's topology, cached so that a worker restart does not read thousands of sysfs files."""
    return read_topology()


def read_topology(root: Path = Path("/"), allowed: Iterable[int] | None = None) -> Topology:
    """Reads a host's topology from sysfs. Missing entries, as in some VMs, are taken to be equal for all CPUs.

    Args:
        root: the directory with ``/sys``, ``/proc`` and ``/dev``.
        allowed: the CPUs to use; by default those that this process may use.
    """
    nodes = {
        cpu: int(path.parent.name.removeprefix("node"))
        for path in root.glob("sys/devices/system/node/node[0-9]*/cpulist")
        for cpu in parse_list(_read(path))
    }
    cpus = [
        _read_cpu(root / f"sys/devices/system/cpu/cpu{number}", number, nodes.get(number, 0))
        for number in sorted(os.sched_getaffinity(0) if allowed is None else allowed)
    ]
    gpus = usable_gpus(root)
    gpu_nodes = (_number(root / f"sys/bus/pci/devices/{gpu.address}/numa_node") for gpu in gpus)
    return Topology(tuple(cpus), tuple(gpu_nodes), tuple(gpu.uuid for gpu in gpus))


def _read_cpu(path: Path, number: int, node: int) -> Cpu:
    cache, highest = UNKNOWN, UNKNOWN
    for index in sorted(path.glob("cache/index[0-9]*")):
        level = _number(index / "level")
        if _read(index / "type") in ("Unified", "Data") and level > highest:
            cache, highest = min(parse_list(_read(index / "shared_cpu_list")), default=UNKNOWN), level
    return Cpu(
        number=number,
        core=min(parse_list(_read(path / "topology/thread_siblings_list")), default=number),
        cache=cache,
        node=node,
        socket=_number(path / "topology/physical_package_id"),
    )


def parse_list(text: str) -> list[int]:
    """The numbers of a list in the kernel's format, such as ``0-3,8``."""
    numbers: list[int] = []
    for part in filter(None, text.strip().split(",")):
        first, _, last = part.partition("-")
        numbers += range(int(first), int(last or first) + 1)
    return numbers


def _read(path: Path) -> str:
    try:
        return path.read_text().strip()
    except OSError:
        return ""


def _number(path: Path) -> int:
    with contextlib.suppress(ValueError):
        return int(_read(path))
    return UNKNOWN
