"""Health checks: whether this node can take workers.

    python -m seamarkd.agent.health CHECK [DIRECTORY ...]

A check is a command, as with Slurm's HealthCheckProgram. Exit code 0 means that it passes. Otherwise its last line says
what is wrong. Seamark's own checks (``disk``, ``shm`` and ``gpu``) are commands too: if a driver or file system never
answers, the agent kills the check, and its heartbeats continue.
"""

from __future__ import annotations

import asyncio
import contextlib
import ctypes
import importlib
import os
import signal
import subprocess
import sys
import tempfile
from collections.abc import Callable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any

import psutil
from msgspec import Struct

from seamark._base import open_files
from seamark._base.scheduling import unhurried
from seamark._base.system_calls import pidfd_open
from seamarkd.agent.host.processes import ends_within
from seamarkd.agent.host.xids import is_selected
from seamarkd.config.settings import HEALTH_CHECKS, AgentSettings
from seamarkd.config.slots import NVIDIA_VARIABLES, named_gpus

LEAST_DISK = 256 << 20
"""Minimum free disk space in bytes. A single rank's log may take a quarter of it."""
LEAST_SHM = 16 << 20
"""Minimum free shared memory in bytes, which NCCL and DataLoaders need."""
SHM = Path("/dev/shm")
DEVICES = Path("/dev")
NOT_ANSWERABLE = frozenset({2, 3, 4, 6, 12, 13, 25, 26})
"""NVML error codes that do not indicate a faulty GPU.

They are: invalid argument (such as a link that the GPU lacks), not supported, no permission, not found, library not
found, function not found, struct version mismatch, and deprecated.
"""
RESETS = frozenset({1, 2, 4, 6, 7})
"""NVML's recovery actions that are a reset or a reboot."""
SYSTEM_NOT_READY = 802
"""CUDA's error on a host whose NVSwitches have no fabric manager."""
LONGEST_REASON = 200
TAIL_BYTES = 4_096
PIPE_BYTES = 1 << 16
KILL_TIMEOUT = 1.0
"""Seconds to wait until a killed check has ended. If it waits for a broken disk, it may never end."""


class HealthChecks(Struct, frozen=True):
    """The health check configuration of a node.

    Attributes:
        checks: names of Seamark's own checks, or paths of executable files.
        interval: seconds between two rounds of all checks.
        timeout: seconds for each check.
        directories: must be writable.
    """

    checks: tuple[str, ...] = ()
    interval: float = 60.0
    timeout: float = 30.0
    directories: tuple[Path, ...] = ()

    @classmethod
    def of(cls, agent: AgentSettings, *directories: Path) -> HealthChecks:
        """The checks that these settings ask for on this host."""
        return cls(needed(agent.health_checks), agent.health_interval, agent.health_timeout, directories)


class Finding(Struct, frozen=True):
    """The result of a check; ``problem`` is empty if it passed."""

    check: str
    problem: str = ""


def summary(findings: Sequence[Finding]) -> str:
    """All problems in one line, cut to ``LONGEST_REASON``; empty if there are none."""
    text = "; ".join(f"{Path(finding.check).name}: {finding.problem}" for finding in findings if finding.problem)
    return text if len(text) <= LONGEST_REASON else text[: LONGEST_REASON - 1] + "…"


def needed(checks: Sequence[str]) -> tuple[str, ...]:
    """Drops the default ``gpu`` check on a host without GPUs, where it would start a useless process every minute."""
    return tuple(check for check in checks if check != "gpu" or nvidia_devices())


def command(check: str, directories: Sequence[Path]) -> list[str]:
    """The command line of a check."""
    if check in HEALTH_CHECKS:
        return [sys.executable, "-m", "seamarkd.agent.health", check, *map(str, directories)]
    return [check]


async def probe(checks: Sequence[str], directories: Sequence[Path], timeout: float) -> list[Finding]:
    """Runs all checks at the same time. The arguments are those of ``HealthChecks``.

    A check that exceeds its timeout is killed with its process group.
    """
    return list(await asyncio.gather(*(_run(check, command(check, directories), timeout) for check in checks)))


async def _run(check: str, arguments: Sequence[str], timeout: float) -> Finding:
    reader, writer = os.pipe2(os.O_CLOEXEC | os.O_NONBLOCK)
    try:
        os.set_blocking(writer, True)
        with unhurried():
            process = subprocess.Popen(
                arguments,
                stdin=subprocess.DEVNULL,
                stdout=writer,
                stderr=writer,
                start_new_session=True,
                preexec_fn=open_files.restorer(),
            )
    except OSError as error:
        os.close(reader)
        return Finding(check, f"can't be run: {error.strerror}")
    finally:
        os.close(writer)
    output = _Output(reader)
    pidfd = pidfd_open(process.pid)
    try:
        with output.reading():
            if await ends_within(pidfd, timeout):
                output.read_rest()
                status = process.wait()
                return Finding(check, (output.last_line() or f"exit code {status}") if status else "")
        return Finding(check, f"no answer within {timeout:g} s")
    finally:
        # The check may have left processes in its group.
        with contextlib.suppress(ProcessLookupError):
            os.killpg(process.pid, signal.SIGKILL)
        if process.returncode is None and await ends_within(pidfd, KILL_TIMEOUT):
            process.wait()
        os.close(pidfd)
        os.close(reader)


class _Output:
    """The end of a check's output."""

    def __init__(self, descriptor: int) -> None:
        self._descriptor = descriptor
        self._tail = b""

    @contextlib.contextmanager
    def reading(self) -> Iterator[None]:
        loop = asyncio.get_running_loop()
        loop.add_reader(self._descriptor, self._read)
        try:
            yield
        finally:
            loop.remove_reader(self._descriptor)

    def _read(self) -> bool:
        try:
            block = os.read(self._descriptor, PIPE_BYTES)
        except BlockingIOError:
            return False
        self._tail = (self._tail + block)[-TAIL_BYTES:]
        if not block:
            asyncio.get_running_loop().remove_reader(self._descriptor)
        return bool(block)

    def read_rest(self) -> None:
        """Drains the pipe after the check has exited. Reads are bounded, since a leftover child may write forever."""
        for _ in range(16):
            if not self._read():
                return

    def last_line(self) -> str:
        """The last line that is not blank."""
        lines = [line.strip() for line in self._tail.decode(errors="replace").splitlines() if line.strip()]
        return "".join(letter if letter.isprintable() else "?" for letter in lines[-1]) if lines else ""


# --- Seamark's own checks


def disk_problem(path: Path, free: int, error: str) -> str:
    """Describes why a directory is unusable, or returns an empty string. ``error`` is the result of a test write."""
    if error:
        return f"{path} can't be written: {error}"
    return f"{path} has {free >> 20} MiB left, less than {LEAST_DISK >> 20}" if free < LEAST_DISK else ""


def check_disk(directories: Sequence[Path]) -> str:
    """Describes the first directory that is unwritable or nearly full, or returns an empty string."""
    for path in directories:
        error = _write_error(path)
        if problem := disk_problem(path, 0 if error else psutil.disk_usage(str(path)).free, error):
            return problem
    return ""


def check_shm(path: Path = SHM) -> str:
    """Describes the problem if shared memory is unwritable or nearly full, or returns an empty string."""
    error = _write_error(path)
    if error:
        return f"{path} can't be written: {error}"
    free = psutil.disk_usage(str(path)).free
    if free >= LEAST_SHM:
        return ""
    return f"{path} has {free >> 20} MiB left, less than {LEAST_SHM >> 20}: remove files of ended jobs, or enlarge it"


def _write_error(path: Path) -> str:
    try:
        with tempfile.TemporaryFile(dir=path, buffering=0) as file:
            file.write(b"x")
            os.fsync(file.fileno())
    except OSError as error:
        return error.strerror or str(error)
    return ""


class Gpu(Struct, frozen=True):
    """The state of a GPU.

    Attributes:
        error: why the driver can't read the state.
        uncorrected: uncorrectable memory errors since the driver was loaded, unless the GPU has contained them.
        remapping_failed: whether a damaged row of the memory could not be replaced by a spare one.
        needs_reset: whether the driver asks for a reset or a reboot, as it does after a severe Xid.
        links: how many of its NVLinks work. None if it has none, or if MIG is on, which may turn them off.
        is_switched: whether a link leads to an NVSwitch.
        uuids: the UUIDs of the GPU and its MIG devices.
    """

    name: str
    error: str = ""
    uncorrected: int = 0
    remapping_failed: bool = False
    needs_reset: bool = False
    model: str = ""
    links: int | None = None
    is_switched: bool = False
    uuids: tuple[str, ...] = ()


def gpu_problem(devices: int, gpus: Sequence[Gpu]) -> str:
    """Describes the first problem among ``gpus``, or returns an empty string. ``devices`` is the expected count."""
    for gpu in gpus:
        if gpu.error:
            return f"{gpu.name} does not answer: {gpu.error}"
        if gpu.remapping_failed:
            return f"{gpu.name}: rows of its memory could not be remapped: replace it"
        if gpu.uncorrected:
            return f"{gpu.name} had {gpu.uncorrected} uncorrectable memory errors: reset it"
        if gpu.needs_reset:
            return f"{gpu.name} needs a reset or a host reboot, according to the driver"
    for gpu in gpus:
        # Only switches give all GPUs the same links. Cards with fewer bridges than others, or with none, are healthy.
        most = max((other.links or 0 for other in gpus if other.is_switched and other.model == gpu.model), default=0)
        if gpu.links is not None and gpu.links < most:
            return f"{gpu.name} has only {gpu.links} working NVLinks, while another GPU has {most}: reset it"
    return f"the driver finds only {len(gpus)} of {devices} GPUs" if len(gpus) < devices else ""


def nvidia_devices(devices: Path = DEVICES) -> int:
    """Counts the GPUs that this process may open. Slurm and containers may deny access to existing device files."""
    files = (path for path in devices.glob("nvidia*") if path.name.removeprefix("nvidia").isdigit())
    return sum(os.access(path, os.R_OK | os.W_OK) for path in files)


def check_gpu(devices: Path = DEVICES, environ: Mapping[str, str] = os.environ) -> str:
    """Checks the NVIDIA GPUs that this node offers to jobs. Returns the first problem, or an empty string.

    A property that cannot be queried does not fail the check.
    """
    count, names = nvidia_devices(devices), named_gpus(environ, NVIDIA_VARIABLES)
    if not count or names == []:
        return ""
    try:
        nvml = importlib.import_module("pynvml")
    except ImportError:
        return ""
    try:
        found = _if_supported(nvml, lambda: (nvml.nvmlInit(), int(nvml.nvmlDeviceGetCount()))[1], None)
    except nvml.NVMLError as error:
        return gpu_problem(count, [Gpu("the driver", str(error))])
    if found is None:
        return ""
    gpus = _own([_read_gpu(nvml, number, names) for number in range(found)], names)
    # An operator may have left a broken GPU out of CUDA_VISIBLE_DEVICES.
    if problem := gpu_problem(count if names is None else 0, gpus):
        return problem
    may_need_fabric = any(gpu.links is not None or len(gpu.uuids) > 1 for gpu in gpus)
    if may_need_fabric and _start_cuda() == SYSTEM_NOT_READY:
        return "CUDA can't start, because the NVLink fabric is not ready: start nvidia-fabricmanager"
    return ""


def _own(gpus: Sequence[Gpu], names: Sequence[str] | None) -> list[Gpu]:
    """Selects the GPUs in ``names``. A GPU that can't report its UUID is included if a named UUID is unmatched."""
    known = [(number, gpu.uuids) for number, gpu in enumerate(gpus)]
    wanted = [name for name in names or () if name.startswith(("GPU-", "MIG-"))]
    is_left = any(not any(is_selected([name], number, *uuids) for number, uuids in known) for name in wanted)
    return [
        gpu for number, gpu in enumerate(gpus) if is_selected(names, number, *gpu.uuids) or (is_left and not gpu.uuids)
    ]


def _start_cuda() -> int:
    """Returns the status code of ``cuInit``, which creates no CUDA context, or 0 if libcuda can't be loaded.

    NVML can't tell whether the fabric manager runs, and a container does not see its process.
    """
    try:
        return int(ctypes.CDLL("libcuda.so.1").cuInit(0))
    except (OSError, AttributeError):
        return 0


def _read_gpu(nvml: Any, number: int, names: Sequence[str] | None) -> Gpu:
    """Reads the health of GPU ``number`` through NVML. If the GPU is not in ``names``, only its UUIDs are read."""
    name = f"GPU {number}"
    uuids: tuple[str, ...] = ()

    def read(function: Callable[[], Any], default: Any) -> Any:
        return _if_supported(nvml, function, default)

    try:
        handle = read(lambda: nvml.nvmlDeviceGetHandleByIndex(number), None)
        if handle is None:
            return Gpu(name)
        is_divided = _if_known(lambda: nvml.nvmlDeviceGetMigMode(handle)[0])
        uuids = (read(lambda: str(nvml.nvmlDeviceGetUUID(handle)), ""), *(_parts(nvml, handle) if is_divided else ()))
        if not is_selected(names, number, *uuids):
            return Gpu(name, uuids=uuids)
        read(lambda: nvml.nvmlDeviceGetMemoryInfo(handle), None)
        action = read(lambda: _field(nvml, handle, nvml.NVML_FI_DEV_GET_GPU_RECOVERY_ACTION), None)
        # Some drivers don't say whether an error was contained.
        is_contained = action is not None and _if_known(lambda: _contains_errors(nvml, handle))
        links, is_switched = (None, False) if is_divided else _links(nvml, handle)
        return Gpu(
            name,
            uncorrected=0 if is_contained else read(lambda: _uncorrected(nvml, handle), 0),
            # (correctable, uncorrectable, pending, failed)
            remapping_failed=read(lambda: bool(nvml.nvmlDeviceGetRemappedRows(handle)[3]), False),
            needs_reset=action in RESETS,
            model=read(lambda: str(nvml.nvmlDeviceGetName(handle)), ""),
            links=links,
            is_switched=is_switched,
            uuids=uuids,
        )
    except nvml.NVMLError as error:
        return Gpu(name, str(error), uuids=uuids)


def _parts(nvml: Any, handle: object) -> Iterator[str]:
    """The UUIDs of a GPU's MIG devices. Their numbers have gaps."""
    for number in range(_if_known(lambda: nvml.nvmlDeviceGetMaxMigDeviceCount(handle)) or 0):
        with contextlib.suppress(nvml.NVMLError):
            yield str(nvml.nvmlDeviceGetUUID(nvml.nvmlDeviceGetMigDeviceHandleByIndex(handle, number)))


def _links(nvml: Any, handle: object) -> tuple[int | None, bool]:
    """Returns a GPU's number of working NVLinks (None if it has none), and whether any leads to an NVSwitch."""

    def is_up(link: int) -> bool | None:
        state = _if_supported(nvml, lambda: nvml.nvmlDeviceGetNvLinkState(handle, link), None)
        if state is None:
            return None
        # An idle link may sleep, which only the field tells from a link that is down.
        return bool(state or _if_known(lambda: _field(nvml, handle, (nvml.NVML_FI_DEV_NVLINK_GET_STATE, link))))

    def is_switched(link: int) -> bool:
        return bool(nvml.nvmlDeviceGetNvLinkRemoteDeviceType(handle, link) == nvml.NVML_NVLINK_DEVICE_TYPE_SWITCH)

    if _if_known(_is_refused, nvml, handle):
        return 0, False
    states = [is_up(link) for link in range(getattr(nvml, "NVML_NVLINK_MAX_LINKS", 0))]
    if all(state is None for state in states):
        return None, False
    up = [link for link, state in enumerate(states) if state]
    return len(up), any(_if_known(is_switched, link) for link in up)


def _is_refused(nvml: Any, handle: object) -> bool:
    """Whether the GPU has failed to register with the fabric. Then its links are up, but carry nothing."""
    info = nvml.c_nvmlGpuFabricInfoV_t()
    nvml.nvmlDeviceGetGpuFabricInfoV(handle, ctypes.byref(info))
    return bool(info.state == nvml.NVML_GPU_FABRIC_STATE_COMPLETED and info.status)


def _contains_errors(nvml: Any, handle: object) -> bool:
    """Whether the GPU can retire a damaged memory page and continue without a reset, as A100, H100 and B200 do."""
    major, minor = nvml.nvmlDeviceGetCudaComputeCapability(handle)
    return (major, minor) == (8, 0) or major in (9, 10)


def _uncorrected(nvml: Any, handle: object) -> int:
    kind, counter = nvml.NVML_MEMORY_ERROR_TYPE_UNCORRECTED, nvml.NVML_VOLATILE_ECC
    return int(nvml.nvmlDeviceGetTotalEccErrors(handle, kind, counter))


def _field(nvml: Any, handle: object, field: int | tuple[int, int]) -> int | None:
    (answer,) = nvml.nvmlDeviceGetFieldValues(handle, [field])
    return None if answer.nvmlReturn else int(answer.value.uiVal)


def _if_known(read: Callable[..., Any], *arguments: object) -> Any:
    """Returns ``read(*arguments)``, or None on any error. For capability queries that say nothing about GPU health."""
    with contextlib.suppress(Exception):
        return read(*arguments)
    return None


def _if_supported(nvml: Any, read: Callable[[], Any], default: Any) -> Any:
    """Returns ``read()``, or ``default`` if the query is unsupported. Other NVML errors are raised.

    Consumer GPUs have no ECC, old GPUs can't remap rows, and old drivers and packages lack some functions.
    """
    try:
        return read()
    except Exception as error:
        if isinstance(error, nvml.NVMLError) and error.value not in NOT_ANSWERABLE:
            raise
        return default


def main(check: str, *directories: str) -> int:
    """Runs one built-in health check, prints any problem, and returns the exit code."""
    problem = {
        "disk": lambda: check_disk([Path(path) for path in directories]),
        "shm": check_shm,
        "gpu": check_gpu,
    }[check]()
    if problem:
        print(problem)
    return 1 if problem else 0


if __name__ == "__main__":
    sys.exit(main(*sys.argv[1:]))
