"""Which processors each rank gets on real machines, and how the topology is read from sysfs."""

from __future__ import annotations

import os
import subprocess
from pathlib import Path

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st

from seamark._protocol.messages import CpuBinding, Slot
from seamarkd.agent.actions import start_workers
from seamarkd.agent.host.binding import (
    Cpu,
    Topology,
    cpu_sets,
    parse_list,
    read_topology,
    with_visible_gpus,
)
from seamarkd.config.slots import AgentGpus
from support.agent_bench import roster, spec


def machine(nodes: list[str], *, sockets: int, smt: int, cache: int, gpus: tuple[int, ...] = ()) -> Topology:
    """A machine from the processors of its NUMA nodes, as lscpu lists them.

    Args:
        nodes: of each NUMA node the list of its processors; with ``smt`` 2 the second half are the siblings.
        sockets: the nodes are divided evenly among them.
        smt: threads of a core.
        cache: cores that share a last-level cache.
        gpus: the NUMA node of each.
    """
    cpus = []
    for node, text in enumerate(nodes):
        numbers = parse_list(text)
        cores = len(numbers) // smt
        for place, number in enumerate(numbers):
            core = numbers[place % cores]
            shared = numbers[place % cores // cache * cache]
            cpus.append(Cpu(number, core, shared, node, node * sockets // len(nodes)))
    return Topology(tuple(sorted(cpus, key=lambda cpu: cpu.number)), gpus)


# As `nvidia-smi topo -m` and `lscpu` show them.
DGX_H100 = machine(["0-55,112-167", "56-111,168-223"], sockets=2, smt=2, cache=56, gpus=(0, 0, 0, 0, 1, 1, 1, 1))
DGX_A100 = machine(
    [f"{16 * node}-{16 * node + 15},{128 + 16 * node}-{128 + 16 * node + 15}" for node in range(8)],
    sockets=2,
    smt=2,
    cache=4,
    gpus=(3, 3, 1, 1, 7, 7, 5, 5),
)
EPYC_9654 = machine(["0-95", "96-191"], sockets=2, smt=1, cache=8)
LAPTOP = machine(["0-7"], sockets=1, smt=2, cache=4)
VIRTUAL = machine(["0-1"], sockets=1, smt=1, cache=2)


@pytest.mark.parametrize(
    ("topology", "mode", "count", "expected"),
    [
        (DGX_H100, "node", 8, ["0-55,112-167"] * 4 + ["56-111,168-223"] * 4),
        (DGX_H100, "socket", 8, ["0-55,112-167"] * 4 + ["56-111,168-223"] * 4),
        (
            DGX_H100,
            "exclusive",
            8,
            [f"{14 * rank}-{14 * rank + 13},{112 + 14 * rank}-{112 + 14 * rank + 13}" for rank in range(8)],
        ),
        (DGX_H100, "core-complex", 2, ["0-55,112-167"] * 2),
        (
            DGX_A100,
            "node",
            8,
            [*["48-63,176-191"] * 2, *["16-31,144-159"] * 2, *["112-127,240-255"] * 2, *["80-95,208-223"] * 2],
        ),
        (DGX_A100, "socket", 3, ["0-63,128-191"] * 3),
        (DGX_A100, "exclusive", 2, ["48-55,176-183", "56-63,184-191"]),
        (DGX_A100, "core-complex", 3, ["48-51,176-179", "52-55,180-183", "16-19,144-147"]),
        # No GPU: spread over the nodes in order.
        (EPYC_9654, "node", 2, ["0-95", "96-191"]),
        (EPYC_9654, "node", 3, ["0-95", "0-95", "96-191"]),
        (EPYC_9654, "exclusive", 4, ["0-47", "48-95", "96-143", "144-191"]),
        (EPYC_9654, "exclusive", 3, ["0-47", "48-95", "96-191"]),
        (EPYC_9654, "core-complex", 4, ["0-7", "8-15", "96-103", "104-111"]),
        (LAPTOP, "exclusive", 3, ["0-1,4-5", "2,6", "3,7"]),
        (LAPTOP, "exclusive", 4, ["0,4", "1,5", "2,6", "3,7"]),
        # More ranks than cores.
        (LAPTOP, "exclusive", 6, ["0,4", "1,5", "2,6", "3,7", "0,4", "1,5"]),
        (VIRTUAL, "exclusive", 2, ["0", "1"]),
        (VIRTUAL, "core-complex", 2, ["0-1", "0-1"]),
        (VIRTUAL, "none", 2, ["0-1", "0-1"]),
    ],
)
def test_each_binding_mode_gives_the_ranks_their_processors_on_known_machines(
    topology: Topology, mode: CpuBinding, count: int, expected: list[str]
) -> None:
    assert cpu_sets(topology, count, mode) == [frozenset(parse_list(text)) for text in expected]


def test_binding_handles_more_ranks_than_gpus_and_gpus_without_a_numa_node() -> None:
    three = msgspec.structs.replace(DGX_H100, gpus=(1, -1, 5))
    assert cpu_sets(three, 4, "node") == [
        frozenset(parse_list(text)) for text in ("56-111,168-223", "0-55,112-167", "56-111,168-223", "56-111,168-223")
    ]


def test_only_processors_that_the_process_may_use_are_shared_out() -> None:
    allowed = set(parse_list("4-7,116-119,60"))
    part = Topology(tuple(cpu for cpu in DGX_H100.cpus if cpu.number in allowed), DGX_H100.gpus)
    assert cpu_sets(part, 2, "exclusive") == [frozenset({4, 5, 116, 117}), frozenset({6, 7, 118, 119})]
    assert cpu_sets(part, 5, "exclusive")[4] == frozenset({60})


topologies = st.builds(
    lambda cpus, gpus: Topology(tuple({cpu.number: cpu for cpu in cpus}.values()), tuple(gpus)),
    st.lists(
        st.builds(
            Cpu, *[st.integers(0, 30), st.integers(0, 9), st.integers(-1, 3), st.integers(0, 3), st.integers(-1, 1)]
        ),
        min_size=1,
    ),
    st.lists(st.integers(-1, 5)),
)


@given(topologies, st.integers(1, 20), st.sampled_from(["none", "node", "socket", "exclusive", "core-complex"]))
def test_every_rank_gets_processors_of_the_host(topology: Topology, count: int, mode: CpuBinding) -> None:
    sets = cpu_sets(topology, count, mode)
    there = {cpu.number for cpu in topology.cpus}
    assert len(sets) == count
    assert all(cpus and cpus <= there for cpus in sets)
    if mode == "exclusive":
        cores = {cpu.number: (cpu.node, cpu.core) for cpu in topology.cpus}
        used = [{cores[number] for number in cpus} for cpus in sets]
        for first in range(count):
            for second in range(first):
                # Ranks share a core only if there are too few.
                assert not used[first] & used[second] or len(used[first]) == len(used[second]) == 1


@pytest.mark.parametrize(
    ("names", "gpus"),
    [
        ([], ()),
        (["4", "0"], (1, 0)),
        (["7"], (1,)),
        (["9"], (-1,)),
        (["GPU-8932f937", "1"], (-1, 0)),
        (["GPU-6a-ff", "GPU-2a", "MIG-6a"], (1, 0, -1)),
    ],
)
def test_the_topology_is_reduced_to_the_gpus_that_a_job_sees(names: list[str], gpus: tuple[int, ...]) -> None:
    host = msgspec.structs.replace(DGX_H100, uuids=tuple(f"GPU-{number}a-ff" for number in range(8)))
    assert with_visible_gpus(host, names).gpus == gpus
    assert with_visible_gpus(host, None) == host


@pytest.mark.parametrize(
    ("env", "assigned", "node"),
    [({}, {}, 0), ({}, {"here": ["6", "7"]}, 1), ({"CUDA_VISIBLE_DEVICES": "0, 5"}, {"elsewhere": ["0", "1"]}, 1)],
)
def test_a_rank_is_bound_to_the_numa_node_of_the_gpu_that_it_has(
    monkeypatch: pytest.MonkeyPatch, env: dict[str, str], assigned: dict[str, list[str]], node: int
) -> None:
    monkeypatch.setattr(start_workers, "host_topology", lambda: DGX_H100)
    job = msgspec.structs.replace(spec(), cpu_binding="node", env=env)
    there = msgspec.structs.replace(roster(), spec=job, gpus=assigned)
    found = start_workers.cpus(there, Slot("job/1", 1, 1, "here", 0), AgentGpus())
    assert found == sorted(cpu.number for cpu in DGX_H100.cpus if cpu.node == node)


# --- reading the topology


@pytest.mark.parametrize(("text", "numbers"), [("", []), ("0", [0]), ("0-2,5,7-8\n", [0, 1, 2, 5, 7, 8])])
def test_cpu_lists_of_the_kernel_are_parsed(text: str, numbers: list[int]) -> None:
    assert parse_list(text) == numbers


def test_the_topology_of_this_host_is_that_of_lscpu() -> None:
    output = subprocess.run(["lscpu", "-p=CPU,CORE,SOCKET,NODE"], capture_output=True, text=True, check=True).stdout
    rows = [line.split(",") for line in output.splitlines() if not line.startswith("#")]
    expected = {int(cpu): (int(core), int(socket or 0), int(node or 0)) for cpu, core, socket, node in rows}
    found = read_topology().cpus
    assert {cpu.number for cpu in found} == os.sched_getaffinity(0)
    for processor in found:
        for other in found:
            mine, theirs = expected[processor.number], expected[other.number]
            assert (mine[0] == theirs[0]) == (processor.core == other.core)
            assert (mine[1] == theirs[1]) == (processor.socket == other.socket)
            assert (mine[2] == theirs[2]) == (processor.node == other.node)


def put(root: Path, path: str, text: str) -> None:
    (root / path).parent.mkdir(parents=True, exist_ok=True)
    (root / path).write_text(text + "\n")


@pytest.mark.parametrize("others", ["missing, as in a container", "forbidden, as under Slurm"])
def test_gpus_and_their_nodes_are_read_without_those_of_other_jobs(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, others: str
) -> None:
    if "forbidden" in others:
        put(tmp_path, "dev/nvidia1", "")
        monkeypatch.setattr(os, "access", lambda path, _: Path(path).name != "nvidia1")
    for number, (address, node, here) in enumerate(
        [
            ("0000:1b:00.0", "0", True),
            ("0000:43:00.0", "1", False),
            ("0000:9d:00.0", "-1", True),
            ("0001:01:00.0", "1", True),
        ]
    ):
        about = f"Model: X\nGPU UUID: \t GPU-{number}f\nBus Location: \t {address}\nDevice Minor: \t {number}"
        put(tmp_path, f"proc/driver/nvidia/gpus/{address}/information", about)
        put(tmp_path, f"sys/bus/pci/devices/{address}/numa_node", node)
        if here:
            put(tmp_path, f"dev/nvidia{number}", "")
    assert read_topology(tmp_path, [0]) == Topology((Cpu(0, 0, -1, 0, -1),), (0, -1, 1), ("GPU-0f", "GPU-2f", "GPU-3f"))


def test_the_largest_cache_that_holds_data_makes_a_core_complex(tmp_path: Path) -> None:
    for cpu in (2, 3):
        where = f"sys/devices/system/cpu/cpu{cpu}"
        for index, (level, kind, shared) in enumerate(
            [
                ("1", "Data", str(cpu)),
                ("4", "Instruction", str(cpu)),
                ("3", "Unified", "2-3"),
                ("2", "Unified", str(cpu)),
            ]
        ):
            put(tmp_path, f"{where}/cache/index{index}/level", level)
            put(tmp_path, f"{where}/cache/index{index}/type", kind)
            put(tmp_path, f"{where}/cache/index{index}/shared_cpu_list", shared)
        put(tmp_path, f"{where}/topology/thread_siblings_list", "2-3")
        put(tmp_path, f"{where}/topology/physical_package_id", "1")
    put(tmp_path, "sys/devices/system/node/node0/cpulist", "0-1")
    put(tmp_path, "sys/devices/system/node/node1/cpulist", "2-3")
    assert read_topology(tmp_path, [3, 2]).cpus == (Cpu(2, 2, 2, 1, 1), Cpu(3, 2, 2, 1, 1))
