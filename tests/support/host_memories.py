"""Looks into the memory that a running worker has got from its keeper, and destroys it."""

from __future__ import annotations

import os
from pathlib import Path

from seamark.host_memory import MEMFD_NAME, HostMemory
from seamark.snapshots.retention import Held, restorable
from seamark.snapshots.slots import slots_in


def memory_file(pid: int) -> Path:
    for path in Path(f"/proc/{pid}/fd").iterdir():
        if os.path.realpath(path).startswith(f"/memfd:{MEMFD_NAME}"):
            return path
    raise AssertionError(f"process {pid} has no memory of a job")


def whole_steps(*pids: int) -> list[int]:
    """The steps of the first training of which the hosts of these workers have all snapshots, newest first."""
    held = []
    for pid in pids:
        with memory_file(pid).open("r+b") as file:
            slots = slots_in(HostMemory(file.fileno()).within("0"))
            held += [Held(slot.version, rank, "") for rank in slots for slot in slots[rank] if slot.version]
    return [version.step for version in restorable(held)]


def destroy_memory(pid: int) -> None:
    """Empties the memory of this worker's host. Stop that host's workers first."""
    os.truncate(memory_file(pid), 0)
