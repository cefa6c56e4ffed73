"""Measures the memory that this process can still allocate."""

from __future__ import annotations

import contextlib
import itertools
from collections.abc import Iterator
from pathlib import Path

import psutil

from seamark._base.cgroups import CGROUPS, OWN_CGROUP, hierarchies
from seamark._base.slurm_memory import polled_limit

LIMITS = {1: ("memory.limit_in_bytes",), 2: ("memory.max", "memory.high")}
"""The files with a cgroup's limits, by its version. Beyond ``memory.high``, the kernel throttles its processes."""
USAGE = {1: "memory.usage_in_bytes", 2: "memory.current"}
PAGE_CACHE = {1: ("total_active_file", "total_inactive_file"), 2: ("active_file", "inactive_file")}
"""The lines of ``memory.stat`` that count the page cache, by the version of cgroups."""


def free_bytes(cgroups: Path = CGROUPS, own: Path = OWN_CGROUP) -> int:
    """Returns how many bytes this process can allocate before its host, container or Slurm job runs out of memory."""
    return max(0, min(free for _, free in _limits(cgroups, own)))


def total_bytes() -> int:
    """Returns the memory of this process's host, container or Slurm job, whichever is least."""
    return min(limit for limit, _ in _limits(CGROUPS, OWN_CGROUP))


def _limits(cgroups: Path, own: Path) -> Iterator[tuple[int, int]]:
    """Yields each limit on this process's memory, and the bytes that are free below it."""
    host = psutil.virtual_memory()
    yield host.total, host.available
    yield from polled_limit()
    cgroup = own.read_text() if own.exists() else ""
    for version, directories in hierarchies("memory", cgroup, cgroups):
        for directory, limit_file in itertools.product(directories, LIMITS[version]):
            # Without a limit, the file is missing or has the word "max".
            with contextlib.suppress(OSError, ValueError, KeyError):
                limit = int((directory / limit_file).read_text())
                usage = int((directory / USAGE[version]).read_text())
                counts = dict(line.split() for line in (directory / "memory.stat").read_text().splitlines())
                cached = sum(int(counts[name]) for name in PAGE_CACHE[version])
                # A data set of many files fills the kernel's caches of names.
                cached += int(counts.get("slab_reclaimable", 0))
                yield limit, limit - usage + cached
