"""Measures the memory that this process can still allocate."""

from __future__ import annotations

import contextlib
from pathlib import Path

import psutil


def free_bytes(cgroups: Path = Path("/sys/fs/cgroup"), own: Path = Path("/proc/self/cgroup")) -> int:
    """Returns how many bytes this process can allocate before its host, container or Slurm job runs out of memory."""
    free: int = psutil.virtual_memory().available
    for _, controllers, path in (line.split(":", 2) for line in (own.read_text() if own.exists() else "").splitlines()):
        if not controllers:
            mount, files, cache = cgroups, ("memory.max", "memory.current"), "{}_file"
        elif "memory" in controllers.split(","):
            mount, files, cache = (
                cgroups / "memory",
                ("memory.limit_in_bytes", "memory.usage_in_bytes"),
                "total_{}_file",
            )
        else:
            continue
        group = Path(path.lstrip("/"))
        for directory in (mount / part for part in (group, *group.parents)):
            # Without a limit, the file is missing or has the word "max".
            with contextlib.suppress(OSError, ValueError, KeyError):
                limit, usage = (int((directory / name).read_text()) for name in files)
                counts = dict(line.split() for line in (directory / "memory.stat").read_text().splitlines())
                cached = sum(int(counts[cache.format(kind)]) for kind in ("active", "inactive"))
                free = min(free, limit - usage + cached)
    return max(free, 0)
