"""Finds the directories of a process's cgroups, in which the kernel shows limits and counters."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

CGROUPS = Path("/sys/fs/cgroup")
OWN_CGROUP = Path("/proc/self/cgroup")


def hierarchies(controller: str, cgroup: str, root: Path = CGROUPS) -> Iterator[tuple[int, list[Path]]]:
    """Yields the version of each hierarchy that may have a controller, and its directories from the process's upward.

    Args:
        controller: such as ``memory`` or ``cpu``.
        cgroup: the content of ``/proc/<pid>/cgroup``.
        root: where cgroups are mounted. A container may have its own cgroup there, and lack the other directories.
    """
    for line in cgroup.splitlines():
        _, controllers, path = line.split(":", 2)
        own = Path(path.lstrip("/"))
        if not controllers:
            yield 2, [root / group for group in (own, *own.parents)]
        elif controller in controllers.split(","):
            yield 1, [root / controller / group for group in (own, *own.parents)]
