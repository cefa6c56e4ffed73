"""The memory limit of a Slurm job under ``OverMemoryKill``, which no cgroup shows.

Slurm then adds up the resident memory of the job's processes on a node, and cancels the job if that is too much.
"""

from __future__ import annotations

import contextlib
import functools
import os
import re
import time
from collections.abc import Iterator
from pathlib import Path

import psutil

UNITS = {"SLURM_MEM_PER_NODE": "", "SLURM_MEM_PER_CPU": "SLURM_CPUS_ON_NODE", "SLURM_MEM_PER_GPU": "SLURM_GPUS_ON_NODE"}
"""The variables with a job's megabytes, each with the variable that has their factor."""
ENFORCES = re.compile(rb"^[^#\n]*\bOverMemoryKill\b", re.IGNORECASE | re.MULTILINE)


def polled_limit() -> Iterator[tuple[int, int]]:
    """Yields the job's limit on this node and the bytes that are free below it, if Slurm enforces it in this way."""
    job = os.environ.get("SLURM_JOB_ID")
    if job and _is_enforced(os.environ.get("SLURM_CONF", "/etc/slurm/slurm.conf")) and (limit := _limit()):
        yield limit, limit - sum(map(_resident_bytes, _processes(job, int(time.monotonic()))))


@functools.cache
def _is_enforced(configuration: str) -> bool:
    # The main file may include those beside it.
    for path in Path(configuration).parent.glob("*.conf"):
        with contextlib.suppress(OSError):
            if ENFORCES.search(path.read_bytes()):
                return True
    return False


def _limit() -> int:
    for size, count in UNITS.items():
        with contextlib.suppress(KeyError, ValueError):
            return int(os.environ[size]) * int(os.environ[count] if count else 1) << 20
    return 0


@functools.lru_cache(maxsize=1)
def _processes(job: str, _second: int) -> list[psutil.Process]:
    """Returns the job's processes. The search reads all of /proc, so its result serves for the rest of a second."""
    found = []
    for pid in psutil.pids():
        with contextlib.suppress(psutil.Error, OSError):
            process = psutil.Process(pid)
            if process.environ().get("SLURM_JOB_ID") == job:
                found.append(process)
    return found


def _resident_bytes(process: psutil.Process) -> int:
    with contextlib.suppress(psutil.Error):
        return int(process.memory_info().rss)
    return 0
