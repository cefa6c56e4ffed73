"""The slots of a node: the GPUs that its workers see, read from fake /dev and /sys trees."""

from __future__ import annotations

from pathlib import Path

import pytest

from seamarkd.config.loading import load
from seamarkd.config.slots import Gpus, automatic_slots, find_gpus, visible_devices
from support.cgroup_files import put


@pytest.mark.parametrize(
    ("names", "count"),
    [
        ("", 0),
        ("0", 1),
        ("3, 1", 2),
        ("0,1,2,3,4,5", 4),
        ("0,-1,1", 1),
        ("1,1", 0),
        ("NoDevFiles", 0),
        ("GPU-8932f937,GPU-1a2b", 2),
        ("MIG-a,MIG-b,MIG-c,MIG-d,MIG-e", 5),
    ],
)
def test_cuda_visible_devices_limits_the_number_of_gpus(names: str, count: int) -> None:
    assert visible_devices(4, names) == count


def test_nvidia_gpus_and_mig_instances_are_counted_from_their_files(tmp_path: Path) -> None:
    assert find_gpus({"CUDA_VISIBLE_DEVICES": "0"}, tmp_path) == Gpus()
    put(tmp_path, "dev/nvidia0", "dev/nvidia1", "dev/nvidia-uvm", "dev/nvidiactl", "dev/nvidia-caps/nvidia-cap1")
    assert find_gpus({}, tmp_path) == Gpus(2, 2)
    assert find_gpus({"CUDA_VISIBLE_DEVICES": "1"}, tmp_path) == Gpus(2, 1, "CUDA_VISIBLE_DEVICES")
    put(tmp_path, *(f"proc/driver/nvidia/capabilities/gpu0/mig/gi{number}/ci0/access" for number in range(7)))
    assert find_gpus({}, tmp_path) == Gpus(2, 2, "", 7)


def test_amd_gpus_count_only_with_rocm_and_a_render_device(tmp_path: Path) -> None:
    nodes = "sys/class/kfd/kfd/topology/nodes"
    put(tmp_path, f"{nodes}/0/gpu_id", text="0\n")
    for number, minor in ((1, 128), (2, 129), (3, 130)):
        put(tmp_path, f"{nodes}/{number}/gpu_id", text="4711\n")
        put(tmp_path, f"{nodes}/{number}/properties", text=f"simd_count 304\ndrm_render_minor {minor}\n")
    put(tmp_path, "dev/dri/renderD128", "dev/dri/renderD129")
    assert find_gpus({}, tmp_path, rocm=True) == Gpus(2, 2), "the third is not this container's"
    assert find_gpus({}, tmp_path, rocm=False) == Gpus()
    environ = {"HIP_VISIBLE_DEVICES": "1", "CUDA_VISIBLE_DEVICES": "0,1"}
    assert find_gpus(environ, tmp_path, rocm=True) == Gpus(2, 1, "HIP_VISIBLE_DEVICES")


def test_slots_are_those_configured_else_gpus_else_processors() -> None:
    assert [automatic_slots(Gpus(4, visible), processors) for visible, processors in ((4, 64), (0, 64), (0, 2))] == [
        4,
        64,
        8,
    ]
    assert load(None, {"SEAMARK_AGENT_SLOTS": "3"}, {}).slots == 3
