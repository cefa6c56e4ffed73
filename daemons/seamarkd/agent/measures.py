"""The values of an agent's metrics. ``seamarkd/metrics/catalogue.py`` explains them."""

from __future__ import annotations

import os
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path

from seamarkd.agent.rules.state import Node
from seamarkd.common.hardware_signs import UNCHECKED
from seamarkd.metrics.reading import Finish, Reading

PAGE = os.sysconf("SC_PAGE_SIZE")


def measure(node: Node, slots: int, disks: Mapping[str, Path]) -> Finish:
    """Collects this node's metrics. The returned function adds memory and disk usage, which may block on a bad disk."""
    pids = [
        worker.process.pid
        for job in node.jobs.values()
        for worker in job.workers.values()
        if worker.process.pid and worker.status is None
    ]
    reading: Reading = {
        "seamark_agent_slots": slots,
        "seamark_agent_workers": len(pids),
        "seamark_agent_draining": float(node.draining != ""),
        "seamark_agent_unhealthy": float(node.unhealthy not in ("", UNCHECKED)),
    }
    return lambda: reading | _of_host(pids, disks)


def _of_host(pids: list[int], disks: Mapping[str, Path]) -> Reading:
    found = {}
    for name, directory in disks.items():
        with suppress(OSError):
            found[name] = os.statvfs(directory)
    return {
        "seamark_agent_workers_resident_memory_bytes": sum(map(_resident, pids)),
        "seamark_agent_disk_free_bytes": {name: disk.f_bavail * disk.f_frsize for name, disk in found.items()},
        "seamark_agent_disk_size_bytes": {name: disk.f_blocks * disk.f_frsize for name, disk in found.items()},
    }


def _resident(pid: int) -> int:
    """Returns the resident memory of a process in bytes, or 0 if it has exited."""
    try:
        return int(Path(f"/proc/{pid}/statm").read_text().split()[1]) * PAGE
    except (OSError, IndexError):
        return 0
