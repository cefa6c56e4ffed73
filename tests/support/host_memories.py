"""Looks into the memory that a running worker has got from its keeper, and destroys it."""

from __future__ import annotations

import contextlib
import glob
import os
from collections.abc import Iterable
from pathlib import Path

import psutil

from seamark._storage.memory.retention import StoredSnapshot, restorable
from seamark._storage.memory.slots import slots_in
from seamark._worker.host.host_memory import MEMFD_NAME, HostMemory
from support.standalone import wait_for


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
            held += [StoredSnapshot(slot.version, rank, "") for rank in slots for slot in slots[rank] if slot.version]
    return [version.step for version in restorable(held)]


def destroy_memory(pid: int) -> None:
    """Empties the memory of this worker's host. Stop that host's workers first."""
    os.truncate(memory_file(pid), 0)


def holders(file: str) -> set[int]:
    """The processes that have a memory open or mapped. ``file`` is its name in /proc."""
    found = set()
    for path in glob.glob("/proc/[0-9]*/fd/*"):
        with contextlib.suppress(OSError):
            if os.readlink(path) == file:
                found.add(int(path.split("/")[2]))
    for path in glob.glob("/proc/[0-9]*/maps"):
        with contextlib.suppress(OSError):
            if os.fsencode(file) in Path(path).read_bytes():
                found.add(int(path.split("/")[2]))
    return found


def kill_at_once(parents: Iterable[int]) -> None:
    """Kills these processes and their descendants. All are stopped first, so that none reacts to another's end."""
    stopped: set[psutil.Process] = set()
    roots = [psutil.Process(pid) for pid in parents]
    while running := {process for root in roots for process in (root, *root.children(recursive=True))} - stopped:
        for process in running:
            with contextlib.suppress(psutil.NoSuchProcess):
                process.suspend()
        stopped |= running
    for process in stopped:
        with contextlib.suppress(psutil.NoSuchProcess):
            process.kill()
    wait_for("the end of the killed processes", lambda: all(map(_has_ended, stopped)))


def _has_ended(process: psutil.Process) -> bool:
    """Its memory is free only when its last thread has ended."""
    try:
        return process.status() == psutil.STATUS_ZOMBIE and process.num_threads() == 1
    except psutil.NoSuchProcess:
        return True
