"""Health checks: what each one finds, and that none of them delays the agent."""

from __future__ import annotations

import asyncio
import ctypes
import sys
import textwrap
import time
from collections.abc import Callable
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import psutil
import pytest

from seamarkd.agent.health import (
    LEAST_DISK,
    LEAST_SHM,
    LONGEST_REASON,
    Finding,
    Gpu,
    check_disk,
    check_gpu,
    check_shm,
    disk_problem,
    gpu_problem,
    probe,
    summary,
)
from seamarkd.agent.rules.core import Agent
from seamarkd.agent.rules.effects import Introduce
from seamarkd.common.hardware_signs import UNCHECKED
from seamarkd.config.settings import HEALTH_CHECKS

# --- the rules


@pytest.mark.parametrize(
    ("free", "error", "problem"),
    [
        (LEAST_DISK, "", ""),
        (LEAST_DISK - 1, "", "/d has 255 MiB left, less than 256"),
        (LEAST_DISK, "Read-only file system", "/d can't be written: Read-only file system"),
    ],
)
def test_a_full_or_unwritable_disk_is_a_problem(free: int, error: str, problem: str) -> None:
    assert disk_problem(Path("/d"), free, error) == problem


@pytest.mark.parametrize(
    ("devices", "gpus", "problem"),
    [
        (0, [], ""),
        (2, [Gpu("GPU 0"), Gpu("GPU 1")], ""),
        (2, [Gpu("GPU 0")], "the driver finds only 1 of 2 GPUs"),
        (2, [Gpu("the driver", "Unknown Error")], "the driver does not answer: Unknown Error"),
        (2, [Gpu("GPU 0"), Gpu("GPU 1", uncorrected=3)], "GPU 1 had 3 uncorrectable memory errors: reset it"),
        (1, [Gpu("GPU 0", "", 3, True)], "GPU 0: rows of its memory could not be remapped: replace it"),
        (2, [Gpu("GPU 0"), Gpu("GPU 1", "GPU is lost")], "GPU 1 does not answer: GPU is lost"),
    ],
)  # fmt: skip
def test_missing_or_failing_gpus_are_a_problem(devices: int, gpus: list[Gpu], problem: str) -> None:
    assert gpu_problem(devices, gpus) == problem


@pytest.mark.parametrize(
    ("findings", "said"),
    [
        ([Finding("disk"), Finding("shm")], ""),
        ([Finding("disk", "full"), Finding("shm"), Finding("/etc/net.sh", "down")], "disk: full; net.sh: down"),
    ],
)  # fmt: skip
def test_all_problems_are_in_one_line(findings: list[Finding], said: str) -> None:
    assert summary(findings) == said


def test_a_long_reason_fits_into_a_message() -> None:
    said = summary([Finding("disk", "x" * 1_000)])
    assert len(said) == LONGEST_REASON
    assert said.endswith("…")


def test_a_node_introduces_itself_again_when_its_health_changes() -> None:
    agent = Agent("here", lambda: "i")
    assert agent.node.undrain() == [Introduce()]
    assert agent.node.unhealthy == "", "a node without checks is healthy"
    agent.node.begin_checks()
    assert agent.node.unhealthy == UNCHECKED
    assert agent.node.checked("disk: full") == [Introduce()]
    assert agent.node.checked("disk: full") == []
    assert agent.node.checked("") == [Introduce()]
    assert agent.node.checked("") == []
    agent.node.drain("a new driver")
    agent.node.undrain()
    assert agent.node.unhealthy == UNCHECKED, "the node may have changed while it drained"


# --- Seamark's own checks


def test_the_disk_and_shared_memory_checks_pass_on_this_host(tmp_path: Path) -> None:
    assert check_disk([tmp_path, Path("/tmp")]) == ""
    assert check_shm() == "" or psutil.disk_usage("/dev/shm").free < LEAST_SHM


def test_an_unwritable_directory_is_named(tmp_path: Path) -> None:
    assert check_disk([tmp_path, tmp_path / "gone"]) == f"{tmp_path}/gone can't be written: No such file or directory"
    assert check_shm(tmp_path / "gone") == f"{tmp_path}/gone can't be written: No such file or directory"
    (tmp_path / "file").touch()
    assert check_disk([tmp_path / "file"]).startswith(f"{tmp_path}/file can't be written: ")


def test_a_node_without_gpus_has_no_problem(tmp_path: Path) -> None:
    (tmp_path / "nvidiactl").touch()
    assert check_gpu(tmp_path) == ""


class NVMLError(Exception):
    """As in the library, ``value`` is the code."""

    def __init__(self, value: int, text: str) -> None:
        super().__init__(text)
        self.value = value


def failing(value: int, text: str) -> Callable[..., None]:
    def fail(*_: object) -> None:
        raise NVMLError(value, text)

    return fail


def recovery_action(action: int, status: int = 0) -> Callable[..., list[SimpleNamespace]]:
    return lambda *_: [SimpleNamespace(nvmlReturn=status, value=SimpleNamespace(uiVal=action))]


class FabricInfo(ctypes.Structure):
    _fields_ = (("status", ctypes.c_uint), ("state", ctypes.c_ubyte))


def fabric(*answers: tuple[int, int]) -> Callable[[int, Any], None]:
    """The state and the status of each GPU."""

    def fill(gpu: int, reference: Any) -> None:
        info = ctypes.cast(reference, ctypes.POINTER(FabricInfo)).contents
        info.state, info.status = answers[gpu]

    return fill


def library(count: int, **changes: Any) -> SimpleNamespace:
    """The part of pynvml that Seamark uses. The tests need no GPU."""
    not_supported = failing(3, "Not Supported")
    names: dict[str, Any] = {
        "NVMLError": NVMLError,
        "NVML_NVLINK_MAX_LINKS": 18,
        "NVML_FI_DEV_GET_GPU_RECOVERY_ACTION": 230,
        "NVML_MEMORY_ERROR_TYPE_UNCORRECTED": 1,
        "NVML_VOLATILE_ECC": 0,
        "NVML_FI_DEV_NVLINK_GET_STATE": 165,
        "NVML_NVLINK_DEVICE_TYPE_SWITCH": 2,
        "NVML_GPU_FABRIC_STATE_COMPLETED": 3,
        "c_nvmlGpuFabricInfoV_t": FabricInfo,
        "nvmlDeviceGetUUID": lambda handle: handle if isinstance(handle, str) else f"GPU-{handle}f",
        "nvmlInit": lambda: None,
        "nvmlDeviceGetCount": lambda: count,
        "nvmlDeviceGetHandleByIndex": lambda number: number,
        "nvmlDeviceGetMemoryInfo": lambda handle: None,
        "nvmlDeviceGetTotalEccErrors": not_supported,
        "nvmlDeviceGetRemappedRows": not_supported,
    }
    return SimpleNamespace(**(names | changes))


def linked(*links: int, to: int = 2, **changes: Any) -> SimpleNamespace:
    """GPUs with so many links up, which lead to switches (2) or to each other (0)."""
    functions = {
        "nvmlDeviceGetNvLinkState": lambda gpu, link: link < links[gpu],
        "nvmlDeviceGetNvLinkRemoteDeviceType": lambda gpu, link: to,
    }
    return library(len(links), **(functions | changes))


def with_memory_error(capability: tuple[int, int], action: int, status: int = 0) -> SimpleNamespace:
    return library(
        2,
        nvmlDeviceGetTotalEccErrors=lambda *_: 1,
        nvmlDeviceGetCudaComputeCapability=lambda gpu: capability,
        nvmlDeviceGetFieldValues=recovery_action(action, status),
    )


def part(gpu: int, number: int) -> str:
    if number != 3:
        raise NVMLError(6, "Not Found")
    return f"MIG-{gpu}a"


DIVIDED = {
    "nvmlDeviceGetMigMode": lambda gpu: [1, 1],
    "nvmlDeviceGetMaxMigDeviceCount": lambda gpu: 7,
    "nvmlDeviceGetMigDeviceHandleByIndex": part,
}


def link_field(state: int) -> Callable[..., list[SimpleNamespace]]:
    return lambda gpu, fields: recovery_action(state if isinstance(fields[0], tuple) else 0)()


@pytest.fixture
def cuda(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> SimpleNamespace:
    """CUDA's library, on a host with the files of two GPUs."""
    for name in ("nvidia0", "nvidia1", "nvidiactl"):
        (tmp_path / name).touch()
    found = SimpleNamespace(cuInit=lambda flags: 0)
    monkeypatch.setattr(ctypes, "CDLL", lambda name: found)
    return found


def lost(handle: int) -> None:
    if handle == 1:
        raise NVMLError(15, "GPU is lost")


@pytest.mark.parametrize(
    ("nvml", "problem"),
    [
        (library(2), ""),
        (library(1), "the driver finds only 1 of 2 GPUs"),
        (library(2, nvmlDeviceGetMemoryInfo=lost), "GPU 1 does not answer: GPU is lost"),
        (library(2, nvmlInit=lambda: lost(1)), "the driver does not answer: GPU is lost"),
        (library(2, nvmlDeviceGetTotalEccErrors=lambda *_: 2), "GPU 0 had 2 uncorrectable memory errors: reset it"),
        (library(2, nvmlDeviceGetRemappedRows=lambda handle: (0, 1, 0, handle)), "GPU 1: rows of its memory"),
        (library(2, nvmlDeviceGetFieldValues=recovery_action(1)), "GPU 0 needs a reset"),
        (library(2, nvmlDeviceGetFieldValues=recovery_action(0)), ""),
        (library(2, nvmlDeviceGetFieldValues=recovery_action(1, status=3)), ""),
        (with_memory_error((8, 0), 0), ""),
        (with_memory_error((9, 0), 0), ""),
        (with_memory_error((9, 0), 4), "GPU 0 needs a reset"),
        (with_memory_error((9, 0), 0, status=3), "GPU 0 had 1 uncorrectable"),
        (with_memory_error((8, 9), 0), "GPU 0 had 1 uncorrectable"),
        (linked(18, 17), "GPU 1 has only 17 working NVLinks"),
        (linked(18, 0), "GPU 1 has only 0 working NVLinks"),
        (linked(18, 0, nvmlDeviceGetFieldValues=link_field(0)), "GPU 1 has only 0 working NVLinks"),
        (linked(18, 0, nvmlDeviceGetFieldValues=link_field(2)), ""),
        (linked(12, 0, nvmlDeviceGetMigMode=lambda gpu: [gpu, gpu]), ""),
        (linked(18, 0, nvmlDeviceGetName=str), ""),
        (linked(12, 12), ""),
        (linked(0, 0), ""),
        (linked(12, 0, to=0), ""),
        (linked(12, 4, to=0), ""),
        (linked(18, 0, nvmlDeviceGetNvLinkRemoteDeviceType=failing(999, "Unknown Error")), ""),
        (linked(18, 18, nvmlDeviceGetGpuFabricInfoV=fabric((3, 0), (3, 999))), "GPU 1 has only 0 working NVLinks"),
        (linked(18, 18, nvmlDeviceGetGpuFabricInfoV=fabric((3, 0), (2, 999))), ""),
        (linked(18, 18, nvmlDeviceGetGpuFabricInfoV=fabric((3, 3), (3, 3))), ""),
        (linked(18, 18, nvmlDeviceGetGpuFabricInfoV=failing(27, "Not Ready")), ""),
        (library(2, nvmlDeviceGetRemappedRows=failing(26, "Deprecated")), ""),
        (library(2, nvmlDeviceGetNvLinkState=failing(2, "Invalid Argument")), ""),
        (library(2, nvmlDeviceGetMemoryInfo=failing(4, "Insufficient Permissions")), ""),
        (library(2, nvmlDeviceGetHandleByIndex=failing(13, "Function Not Found")), ""),
        (library(2, nvmlInit=failing(12, "NVML Shared Library Not Found")), ""),
        (None, ""),
    ],
)
@pytest.mark.usefixtures("cuda")
def test_the_gpu_check_reports_errors_of_the_driver(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, nvml: SimpleNamespace | None, problem: str
) -> None:
    monkeypatch.setitem(sys.modules, "pynvml", nvml)
    found = check_gpu(tmp_path, {})
    assert found.startswith(problem)
    assert bool(found) == bool(problem)
    assert check_gpu(tmp_path, {"CUDA_VISIBLE_DEVICES": ""}) == ""
    if problem.startswith("GPU 1"):
        assert check_gpu(tmp_path, {"CUDA_VISIBLE_DEVICES": "0"}) == "", "the node does not use that GPU"


@pytest.mark.parametrize(
    ("nvml", "result", "fails"),
    [
        (linked(18, 18), 802, True),
        (linked(0, 0), 802, True),
        (linked(18, 18), 803, False),
        (linked(18, 18), None, False),
        (library(2, **DIVIDED), 802, True),
        (library(2), 802, False),
    ],
    ids=["links up", "links never trained", "another error", "no such function", "MIG", "not asked without NVLink"],
)
def test_cuda_tells_that_the_fabric_manager_is_dead(
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    cuda: SimpleNamespace,
    nvml: SimpleNamespace,
    result: int | None,
    fails: bool,
) -> None:
    monkeypatch.setitem(sys.modules, "pynvml", nvml)
    cuda.cuInit = lambda flags: result
    if result is None:
        del cuda.cuInit
    assert check_gpu(tmp_path, {}).endswith("start nvidia-fabricmanager") is fails


@pytest.mark.usefixtures("cuda")
@pytest.mark.parametrize("broken", ["nvmlDeviceGetMemoryInfo", "nvmlDeviceGetHandleByIndex"])
@pytest.mark.parametrize(
    ("visible", "fails"),
    [("MIG-0a", False), ("MIG-1a", True), ("MIG-0a,MIG-1a", True), ("GPU-0", False), ("-1", False), ("GPU-1f", True)],
)
def test_a_gpu_is_checked_under_its_uuid_and_those_of_its_mig_devices(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, broken: str, visible: str, fails: bool
) -> None:
    nvml = library(2, **DIVIDED, **{broken: lambda gpu: lost(gpu) or gpu})
    monkeypatch.setitem(sys.modules, "pynvml", nvml)
    found = check_gpu(tmp_path, {"CUDA_VISIBLE_DEVICES": visible})
    assert found == ("GPU 1 does not answer: GPU is lost" if fails else "")


# --- checks as programs


def program(path: Path, text: str) -> str:
    path.write_text(f"#!{sys.executable}\n" + textwrap.dedent(text))
    path.chmod(0o700)
    return str(path)


PROGRAMS = {
    "passes": ("print('fine')", ""),
    "says why not": ("import sys; print('first'); sys.exit('link 3 is down')", "link 3 is down"),
    "says nothing": ("import sys; sys.exit(4)", "exit code 4"),
    "ends by a signal": ("import os; os.kill(os.getpid(), 9)", "exit code -9"),
    "prints anything": ("import os; os.write(1, b'\\x1b[31m\\xff bad\\n'); os._exit(1)", "?[31m\ufffd bad"),
    "prints without end": ("while True: print('x' * 1000)", "no answer within 1 s"),
    "never answers": ("import time; time.sleep(600)", "no answer within 1 s"),
    "leaves a child behind": ("import os, time; os.fork() or time.sleep(600)", ""),
}  # fmt: skip


@pytest.mark.parametrize("name", PROGRAMS)
def test_a_program_passes_or_reports_a_problem(tmp_path: Path, name: str) -> None:
    text, problem = PROGRAMS[name]
    check = program(tmp_path / "check", text)
    assert asyncio.run(probe([check], [], 1.0)) == [Finding(check, problem)]
    deadline = time.monotonic() + 20.0
    while any(check in (process.info["cmdline"] or ()) for process in psutil.process_iter(["cmdline"])):
        assert time.monotonic() < deadline, "a process of the check lives on"
        time.sleep(0.01)


def test_a_program_that_cannot_be_run_is_a_problem(tmp_path: Path) -> None:
    (tmp_path / "text").write_text("not executable")
    checks = [str(tmp_path / "gone"), str(tmp_path / "text")]
    assert asyncio.run(probe(checks, [], 5.0)) == [
        Finding(checks[0], "can't be run: No such file or directory"),
        Finding(checks[1], "can't be run: Permission denied"),
    ]


def test_the_built_in_checks_run_as_programs_too(tmp_path: Path) -> None:
    found = asyncio.run(probe(HEALTH_CHECKS, [tmp_path / "gone"], 30.0))
    assert found[0] == Finding("disk", f"{tmp_path}/gone can't be written: No such file or directory")
    assert [finding.check for finding in found] == list(HEALTH_CHECKS)


def test_the_event_loop_runs_on_during_checks(tmp_path: Path) -> None:
    check = program(tmp_path / "check", "import time; time.sleep(600)")
    beats = 0

    async def scenario() -> None:
        nonlocal beats
        probing = asyncio.create_task(probe([check] * 3, [], 1.0))
        while not probing.done():
            beats += 1
            await asyncio.sleep(0.01)

    asyncio.run(scenario())
    assert beats > 20
