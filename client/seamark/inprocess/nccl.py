"""NCCL and restarts in process: the version and settings that they need, and how communicators are made and aborted.

``docs/gpu.md`` explains the reasons, with the places in their sources, and says what was tested.
"""

from __future__ import annotations

import _thread
import contextlib
import os
import queue
import re
import sys
import threading
import time
from collections.abc import Callable, Iterable, Mapping
from pathlib import Path
from typing import Any

from seamark import gpu
from seamark.environment import ADDRESS, ALONE

OLDEST = (2, 26, 2)
"""In older versions an abort can hang."""
ABORT_TIMEOUT = 1.0
LOOK_AGAIN = 0.01
LOWEST_PRIORITY = 19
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
"""Environment variables, read when the first group is created, or each one."""
_ERROR_HANDLING = "TORCH_NCCL_ASYNC_ERROR_HANDLING"
_OLD_NAMES = {_ERROR_HANDLING: "NCCL_ASYNC_ERROR_HANDLING"}
_DUMPS = "TORCH_NCCL_DUMP_ON_TIMEOUT"
_RUN_ID = "TORCHELASTIC_RUN_ID"

_aborts: dict[Any, threading.Thread] = {}
"""By backend: the thread that aborts it now."""
_aborts_lock = threading.Lock()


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


def configured(env: Mapping[str, str]) -> set[str]:
    """The names that NCCL's own configuration files set. An environment variable would override them."""
    found: set[str] = set()
    for path in (env.get("NCCL_CONF_FILE") or Path(env.get("HOME", "/"), ".nccl.conf"), "/etc/nccl.conf"):
        with contextlib.suppress(OSError):
            text = Path(path).read_bytes().decode(errors="replace")
            found |= set(re.findall(r"^\s*(NCCL_\w+)\s*=", text, re.MULTILINE))
    return found


def groups() -> list[Any]:
    """The process groups of this process that use NCCL."""
    c10d: Any = sys.modules.get("torch.distributed.distributed_c10d")
    if c10d is None:
        return []
    return [group for group, backends in list(c10d._world.pg_backend_config.items()) if "nccl" in str(backends)]


def backends() -> list[Any]:
    """The NCCL backends of these groups."""
    return [backend_of(group) for group in groups()]


def backend_of(group: Any) -> Any:
    """The NCCL backend of a process group."""
    return group._get_backend(sys.modules["torch"].device("cuda"))


def collectives_begun(groups_or_backends: Iterable[Any]) -> int:
    """How many collectives this process has begun in them."""
    count = 0
    for one in groups_or_backends:
        with contextlib.suppress(RuntimeError):  # some backends don't count, such as "nccl-lazy"
            count += one._get_sequence_number_for_group()
    return count


def why_too_old(version: tuple[int, ...] | None = None) -> str:
    """Why a version of NCCL allows no restarts in process; empty if it does. By default the one that is in use."""
    if version is None and gpu.is_used() and groups():
        version = sys.modules["torch"].cuda.nccl.version()
    if version is None or version[:3] >= OLDEST:
        return ""
    found, needed = (".".join(map(str, one[:3])) for one in (version, OLDEST))
    return f"NCCL {found} is too old for restarts in process, which need {needed} (torch 2.7 has it)"


def abort(doomed: Iterable[Any], patience: float = 0.0) -> None:
    """Abort these backends, and wait so many seconds for it. A second call reaches communicators made in between.

    Each gets a thread of its own, because one abort may wait for another (pytorch#119797). It never gets two at a time:
    ProcessGroupNCCL2 would free its communicator twice.
    """

    def run(backend: Any) -> None:
        try:
            backend.abort()
        finally:
            with _aborts_lock:
                del _aborts[backend]

    with _aborts_lock:
        for backend in doomed:
            if backend not in _aborts:
                _aborts[backend] = threading.Thread(target=run, args=(backend,), name="seamark-nccl-abort", daemon=True)
                _aborts[backend].start()
        threads = list(_aborts.values())
    deadline = time.monotonic() + patience
    for thread in threads:
        thread.join(max(0.0, deadline - time.monotonic()))


def connect(backend: Any, device: Any, make: Callable[[], object], given_up: Callable[[], bool]) -> None:
    """Make the communicator of a backend in such a way that the caller can stop waiting for it.

    NCCL waits for all ranks without a timeout, and nothing can abort it. So another thread calls ``make``, and is left
    behind if the caller is interrupted.

    Raises:
        RuntimeError: ``given_up`` has returned True. What ``make`` raises is raised, too.
    """
    import torch

    # Unlike the classes of ``threading``, these have no locks that an interrupt could leave locked.
    errors: queue.SimpleQueue[Exception | None] = queue.SimpleQueue()
    verdict: queue.SimpleQueue[bool] = queue.SimpleQueue()
    threads: list[int] = []

    def run() -> None:
        threads.append(threading.get_native_id())
        with contextlib.suppress(OSError):
            # It spins while it waits. With this name, that does not count as work (``hangs.thread_times``).
            Path("/proc/thread-self/comm").write_text("NCCL connect")
        try:
            torch.cuda.set_device(device)
            make()
        except Exception as error:
            errors.put(error)
        else:
            errors.put(None)
        if not verdict.get():
            abort([backend])

    is_made = False
    try:
        _thread.start_new_thread(run, ())
        while not is_made:
            try:
                failure = errors.get(timeout=LOOK_AGAIN)
            except queue.Empty:
                if given_up():
                    raise RuntimeError("NCCL communicator was aborted while it was made") from None
            else:
                if failure is not None:
                    raise failure
                is_made = True
    finally:
        verdict.put(is_made)
        if threads and not is_made:
            with contextlib.suppress(OSError):  # it has ended
                os.setpriority(os.PRIO_PROCESS, threads[0], LOWEST_PRIORITY)
