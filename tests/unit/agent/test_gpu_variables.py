"""Which GPUs an agent has, and the variables by which its workers see them."""

from __future__ import annotations

from pathlib import Path

import pytest
from msgspec.structs import replace

from seamark._protocol.messages import Slot
from seamarkd.agent.actions.start_workers import environment
from seamarkd.config.slots import AMD_VARIABLES, AgentGpus, agent_gpus
from support.agent_bench import roster, spec
from support.cgroup_files import put

CUDA, HIP, ROCR = "CUDA_VISIBLE_DEVICES", "HIP_VISIBLE_DEVICES", "ROCR_VISIBLE_DEVICES"
ORDER = "CUDA_DEVICE_ORDER"


@pytest.mark.parametrize(
    ("installed", "variable", "names"),
    [
        (0, None, None),
        (3, None, "0 1 2"),
        (4, "3, 1", "3 1"),
        (4, "1,4,2", "1"),
        (0, "1,4,2", "1 4 2"),
        (2, "GPU-8932f937,GPU-1c", "GPU-8932f937 GPU-1c"),
        (1, "MIG-a,MIG-GPU-b/1/0", "MIG-a MIG-GPU-b/1/0"),
        (4, "", ""),
        (4, "-1", ""),
        (4, "1,1", ""),
    ],
)
def test_the_gpus_of_an_agent_follow_from_its_devices_and_cuda_visible_devices(
    tmp_path: Path, installed: int, variable: str | None, names: str | None
) -> None:
    put(tmp_path, *(f"dev/nvidia{number}" for number in range(installed)))
    found = agent_gpus({ROCR: "0"} | ({} if variable is None else {CUDA: variable}), tmp_path)
    assert (" ".join(found.names) if found.known else None) == names


def test_an_agent_with_amd_s_gpus_keeps_all_variables_that_select_them(tmp_path: Path) -> None:
    for number in range(4):
        node = f"sys/class/kfd/kfd/topology/nodes/{number}"
        put(tmp_path, f"{node}/gpu_id", text="4711\n")
        put(tmp_path, f"{node}/properties", text=f"drm_render_minor {128 + number}\n")
        put(tmp_path, f"dev/dri/renderD{128 + number}")
    found = agent_gpus({ROCR: "2,3", HIP: "1", "HOME": "/"}, tmp_path, rocm=True)
    assert found == AgentGpus(("1",), AMD_VARIABLES, ((HIP, "1"), (ROCR, "2,3")))


def nvidia(**variables: str) -> AgentGpus:
    return AgentGpus(("0", "1", "2", "3"), environment=tuple(variables.items()))


def amd(**variables: str) -> AgentGpus:
    return nvidia(**variables)._replace(variables=AMD_VARIABLES)


ALL = "0,1,2,3"
SLURM = {ROCR: ALL, CUDA: ALL}
LAYERS = {HIP: ALL, ROCR: "4,5,6,7"}


@pytest.mark.parametrize(
    ("agent", "job", "assigned", "default", "single"),
    [
        (nvidia(), {}, ["2", "3"], {CUDA: "2,3,0,1"}, {CUDA: "3"}),
        (nvidia(**{CUDA: ALL}), {CUDA: ALL}, ["1", "3"], {CUDA: "1,3,0,2"}, {CUDA: "3"}),
        (nvidia(**{ORDER: "x"}), {}, ["0", "1"], {CUDA: ALL, ORDER: "x"}, {CUDA: "1", ORDER: "x"}),
        # The agent was restarted with other GPUs than the job has.
        (nvidia(), {}, ["6", "7"], {CUDA: f"6,7,{ALL}"}, {CUDA: "7"}),
        (AgentGpus(environment=((CUDA, "-1"),)), {}, [], {CUDA: ""}, {CUDA: ""}),
        (amd(), {}, ["2", "3"], {CUDA: "2,3,0,1"}, {CUDA: "3"}),
        (amd(**SLURM), SLURM, ["2", "3"], {ROCR: "2,3,0,1"}, {ROCR: "3"}),
        (amd(**{ROCR: ALL}), {HIP: ALL}, ["2", "3"], {ROCR: "2,3,0,1"}, {ROCR: "3"}),
        (amd(**LAYERS), {}, ["2", "3"], LAYERS | {HIP: "2,3,0,1"}, LAYERS | {HIP: "3"}),
        # Nothing is assigned: the job has chosen, is standalone, or began under an older release.
        (AgentGpus(), {}, None, {}, {CUDA: "1"}),
        (nvidia(**{CUDA: ALL}), {}, None, {}, {CUDA: "1"}),
        (nvidia(**{CUDA: ALL}), {CUDA: "5,4"}, None, {CUDA: "5,4"}, {CUDA: "4"}),
        (AgentGpus(), {CUDA: "GPU-a, GPU-b"}, None, {CUDA: "GPU-a, GPU-b"}, {CUDA: "GPU-b"}),
        (AgentGpus(), {CUDA: "2,2"}, None, {CUDA: "2,2"}, {CUDA: "2"}),
        (AgentGpus(), {CUDA: "2"}, None, {CUDA: "2"}, {CUDA: ""}),
        (amd(), {HIP: "5,4"}, None, {HIP: "5,4"}, {HIP: "4"}),
    ],
)
def test_a_rank_gets_gpu_variables_that_match_its_assignment_and_binding(
    agent: AgentGpus, job: dict[str, str], assigned: list[str] | None, default: dict[str, str], single: dict[str, str]
) -> None:
    gpus = {"there": ["9"]} | ({} if assigned is None else {"here": assigned})
    for binding, expected in (("none", default), ("single", single)):
        told = replace(roster(), spec=replace(spec(), gpu_binding=binding, env=job), gpus=gpus)
        found = environment(told, Slot("job/1", 1, 1, "here", 0), "i", "a", Path("d"), agent)
        assert {name: found[name] for name in (*AMD_VARIABLES, ORDER) if name in found} == expected
