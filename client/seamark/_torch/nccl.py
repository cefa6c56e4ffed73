"""NCCL and restarts in process: the version and settings that they need, and the groups of this process.

``docs/train/gpu.md`` says what they mean for a user. Seamark relies on these facts about torch and NCCL:

- The watchdog of ``ProcessGroupNCCL`` looks every 100 ms. After an error it sets the one that ``get_error()`` returns,
  sets ``exception_dump`` in the store, sleeps for four times ``TORCH_NCCL_WAIT_TIMEOUT_DUMP_MILSEC``, and ends the
  process (``Watchdog::runLoop`` and ``Watchdog::run`` in ProcessGroupNCCL.cpp).
- Only the first group of a process looks for ``exception_dump``. If it finds the key, it ends the process 8 minutes
  later (``HeartbeatMonitor::runLoop``).
- An abort reaches only communicators that are already made (``abortComms``, ``initNCCLComm``). Non-blocking ones could
  be aborted earlier, but torch 2.7.1 and newer do not choose them, because they hang in NCCL 2.26 (pytorch#153960).
- ``ProcessGroupNCCL2`` ends the process only as ``TORCH_NCCL_ASYNC_ERROR_HANDLING`` says (``abortProcess`` in
  nccl2/ProcessGroupNCCL.cpp). Groups that are split from one share a lock around all calls of NCCL (``api_mutex_`` in
  nccl2/NcclApi.hpp).
- ``_abort_process_group`` needs ``TORCH_NCCL_ASYNC_ERROR_HANDLING=0`` (distributed_c10d.py of torch 2.14), and all
  ranks of a host have to abort (NVIDIA/nccl#863). With NCCL 2.25.1 an abort can hang (pytorch#149153).
- NCCL's threads poll while a collective hangs. They have names only with ``NCCL_SET_THREAD_NAME=1``
  (``ncclSetThreadName`` in debug.cc).
- The usage guide of nvidia-resiliency-ext asks for NCCL 2.26.2, ``NCCL_NVLS_ENABLE=0`` and
  ``TORCH_NCCL_RETHROW_CUDA_ERRORS=0``.
"""

from __future__ import annotations

import contextlib
import sys
from collections.abc import Iterable, Mapping
from typing import Any

from seamark._base.environment import ADDRESS, ALONE
from seamark._base.nccl_files import configured
from seamark._torch import gpu

OLDEST = (2, 26, 2)
"""The minimum NCCL version for in-process restarts. In older versions, an abort can hang."""
DUMP_KEY = "exception_dump"
"""A key that NCCL's watchdog sets in the job's store after an error. A later process that finds it ends itself."""

SETTINGS = {
    "TORCH_NCCL_ASYNC_ERROR_HANDLING": "0",
    "TORCH_NCCL_RETHROW_CUDA_ERRORS": "0",
    "TORCH_NCCL_DUMP_ON_TIMEOUT": "0",
    "TORCH_NCCL_WAIT_TIMEOUT_DUMP_MILSEC": "250",
    "NCCL_NVLS_ENABLE": "0",
    "NCCL_SET_THREAD_NAME": "1",
}
"""Environment variables for in-process restarts. Some are read for the first group only, others for each group."""
_ERROR_HANDLING = "TORCH_NCCL_ASYNC_ERROR_HANDLING"
_OLD_NAMES = {_ERROR_HANDLING: "NCCL_ASYNC_ERROR_HANDLING"}
_DUMPS = "TORCH_NCCL_DUMP_ON_TIMEOUT"
_RUN_ID = "TORCHELASTIC_RUN_ID"


def settings(env: Mapping[str, str]) -> dict[str, str]:
    """The settings that the job's environment and NCCL's own files don't set.

    Args:
        env: the job's environment.
    """
    said = env.keys() | configured(env)
    if _is_default_of_torchrun(env):
        said.remove(_ERROR_HANDLING)
    chosen = {name for name in SETTINGS if name in said or _OLD_NAMES.get(name) in said}
    if _DUMPS in chosen:
        # A job that sets the dumps gets complete ones.
        chosen.add("TORCH_NCCL_WAIT_TIMEOUT_DUMP_MILSEC")
    return {name: value for name, value in SETTINGS.items() if name not in chosen}


def _is_default_of_torchrun(env: Mapping[str, str]) -> bool:
    """Whether torchrun has turned its error handling on. It does so unless its own environment has the variable."""
    under_seamark_run = ADDRESS in env and ALONE not in env
    if env.get(_ERROR_HANDLING) != "1" or _RUN_ID not in env or under_seamark_run:
        return False
    import psutil

    with contextlib.suppress(psutil.Error):
        for process in psutil.Process().parents():
            # The first process without the variables of a worker is torchrun itself.
            if (its := process.environ()).get(_RUN_ID) != env[_RUN_ID]:
                return _ERROR_HANDLING not in its
    return True


def groups() -> list[Any]:
    """The process groups of this process that use NCCL."""
    c10d: Any = sys.modules.get("torch.distributed.distributed_c10d")
    if c10d is None:
        return []
    return [group for group, backends in list(c10d._world.pg_backend_config.items()) if "nccl" in str(backends)]


def backends() -> list[Any]:
    """Returns the NCCL backends of this process's process groups."""
    return [backend_of(group) for group in groups()]


def backend_of(group: Any) -> Any:
    """The NCCL backend of a process group."""
    backend = group._get_backend(sys.modules["torch"].device("cuda"))
    return getattr(backend, "wrapped_pg", backend)  # TORCH_DISTRIBUTED_DEBUG=DETAIL wraps it


def has_failed() -> bool:
    """Whether torch's watchdog has found an error or a timeout. It notes that before it aborts the collectives."""
    for group in groups():
        with contextlib.suppress(AttributeError, RuntimeError):  # not each version and backend of torch can tell
            if backend_of(group).get_error().name != "SUCCESS":
                return True
    return False


def collectives_begun(groups_or_backends: Iterable[Any]) -> int:
    """Returns the number of collectives that this process has launched in the given groups or backends."""
    count = 0
    for owner in groups_or_backends:
        with contextlib.suppress(RuntimeError):  # some backends don't count, such as "nccl-lazy"
            count += owner._get_sequence_number_for_group()
    return count


def why_too_old(version: tuple[int, ...] | None = None) -> str:
    """Why a version of NCCL allows no restarts in process; empty if it does. By default the one that is in use."""
    if version is None and gpu.is_used() and groups():
        version = sys.modules["torch"].cuda.nccl.version()
    if version is None or version[:3] >= OLDEST:
        return ""
    found, needed = (".".join(map(str, numbers[:3])) for numbers in (version, OLDEST))
    return f"NCCL {found} is too old for restarts in process, which need {needed} (torch 2.7 has it)"
