"""How many CPUs the agent and its workers can keep busy."""

from __future__ import annotations

import contextlib
import functools
import math
import os
from pathlib import Path

from seamark._base.oom_kills import CGROUPS


@functools.cache
def usable_processors() -> float:
    """Returns the number of CPUs that this process may use, limited by its cgroup's quota.

    Cached, so that a replacement worker uses as many threads as its predecessor and gets bitwise identical results.
    """
    return min(len(os.sched_getaffinity(0)), cpu_quota(Path("/proc/self/cgroup").read_text()))


def cpu_quota(cgroup: str, root: Path = CGROUPS) -> float:
    """The lowest quota of a process's cgroup and of those above it, in CPUs; infinite if there is none.

    Args:
        cgroup: the content of ``/proc/<pid>/cgroup``.
        root: where cgroups are mounted. In a container, that may be its own cgroup, which the path does not show.
    """
    lowest = math.inf
    for line in cgroup.splitlines():
        _, controllers, path = line.split(":", 2)
        if not controllers:
            mount, files = root, ["cpu.max"]
        elif "cpu" in controllers.split(","):
            mount, files = root / "cpu", ["cpu.cfs_quota_us", "cpu.cfs_period_us"]
        else:
            continue
        own = Path(path.lstrip("/"))
        for directory in (own, *own.parents):
            # Without a quota, version 2 has the word "max", and version 1 has -1.
            with contextlib.suppress(OSError, ValueError):
                quota, period = map(int, " ".join((mount / directory / name).read_text() for name in files).split())
                if quota > 0:
                    lowest = min(lowest, quota / period)
    return lowest
