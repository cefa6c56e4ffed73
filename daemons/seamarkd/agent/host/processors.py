"""How many CPUs the agent and its workers can keep busy."""

from __future__ import annotations

import contextlib
import functools
import math
import os
from pathlib import Path

from seamark._base.cgroups import CGROUPS, OWN_CGROUP, hierarchies

QUOTA_FILES = {1: ("cpu.cfs_quota_us", "cpu.cfs_period_us"), 2: ("cpu.max",)}


@functools.cache
def usable_processors() -> float:
    """Returns the number of CPUs that this process may use, limited by its cgroup's quota.

    Cached, so that a replacement worker uses as many threads as its predecessor and gets bitwise identical results.
    """
    return min(len(os.sched_getaffinity(0)), cpu_quota(OWN_CGROUP.read_text()))


def cpu_quota(cgroup: str, root: Path = CGROUPS) -> float:
    """The lowest quota of a process's cgroup and of those above it, in CPUs; infinite if there is none."""
    lowest = math.inf
    for version, directories in hierarchies("cpu", cgroup, root):
        for directory in directories:
            # Without a quota, version 2 has the word "max", and version 1 has -1.
            with contextlib.suppress(OSError, ValueError):
                text = " ".join((directory / name).read_text() for name in QUOTA_FILES[version])
                quota, period = map(int, text.split())
                if quota > 0:
                    lowest = min(lowest, quota / period)
    return lowest
