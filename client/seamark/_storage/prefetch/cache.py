"""The file of prefetched tensors, and the rule for how much memory it may take.

It has no name, and only the program holds it until the restore. So the program's exit gives all its memory back. It
begins with one byte for each tensor, which is set once that has arrived.
"""

from __future__ import annotations

import mmap
import os
from collections.abc import Collection

import msgspec

from seamark._base.free_memory import free_bytes
from seamark._base.job_settings import SNAPSHOT_MEGABYTES
from seamark._base.system_calls import memfd_create
from seamark._state.schema import Content
from seamark._storage.memory.budget import MemoryBudget, allowance
from seamark._worker.host.host_memory import HostMemory

TABLE = "prefetched tensors"
"""The area of the job's memory whose header has the `CacheTable`."""
ALIGNMENT = 64


class CacheTable(msgspec.Struct, array_like=True):
    """How a rank opens the cache, and the tensors that it has room for.

    Attributes:
        path, identity: the file below ``/proc``, and its device and inode.
    """

    path: str
    identity: tuple[int, int]
    contents: list[Content]


def layout(contents: Collection[Content]) -> tuple[dict[Content, tuple[int, int]], int]:
    """Returns the offsets of each tensor's mark and of its data, and the size of the file."""
    places = {}
    end = len(contents)
    for mark, content in enumerate(contents):
        start = end + -end % ALIGNMENT
        places[content] = mark, start
        end = start + content.size
    return places, end


def room_for_cache(snapshots: int, cached: int, free: int, setting: int | None, conceded: int | None) -> int:
    """Returns the bytes that a cache may have, if it has ``cached`` bytes so far and the snapshots have ``snapshots``.

    Args:
        setting, conceded: the user's budget in megabytes, and ``Concession.most``.
    """
    used = snapshots + cached
    # A larger budget doesn't count: the restore can't give the cache back, and needs as much again for the script.
    most = min(allowance(used, free, None), allowance(used, free, setting))
    return (most if conceded is None else min(most, conceded)) - snapshots


class Cache:
    """The program's side of the file. Several threads may fill it."""

    def __init__(self, contents: Collection[Content], memory: HostMemory) -> None:
        self._memory = memory
        self._budget = MemoryBudget(memory)
        self._places, self._size = layout(contents)
        self._descriptor = memfd_create("seamark-prefetch")
        os.ftruncate(self._descriptor, self._size)
        self._data = memoryview(mmap.mmap(self._descriptor, self._size))

    def fits(self) -> bool:
        """Returns whether the budget of the snapshots has room for the whole cache now."""
        cached = 512 * os.fstat(self._descriptor).st_blocks
        snapshots = self._memory.used_bytes()
        conceded = self._budget.concession.most
        return self._size <= room_for_cache(snapshots, cached, free_bytes(), SNAPSHOT_MEGABYTES.read(), conceded)

    def publish(self) -> None:
        """Tells the host's ranks where the cache is."""
        status = os.fstat(self._descriptor)
        path = f"/proc/{os.getpid()}/fd/{self._descriptor}"
        table = CacheTable(path, (status.st_dev, status.st_ino), list(self._places))
        self._memory.area(TABLE).write_header(msgspec.msgpack.encode(table))

    def place_of(self, content: Content) -> memoryview:
        """Returns the memory for a tensor."""
        _, start = self._places[content]
        return self._data[start : start + content.size]

    def mark(self, content: Content) -> None:
        """Notes that a tensor has arrived."""
        mark, _ = self._places[content]
        self._data[mark] = 1
