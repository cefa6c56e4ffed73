"""Records this process's current shard and batch in shared memory, so that they are known after a crash.

The agent reads the worker's progress page. The trainer reads what the workers of its DataLoader were loading.
"""

from __future__ import annotations

import mmap
import multiprocessing
import os
import weakref

from seamark._base.environment import WorkerEnvironment
from seamark._base.proc import stat_fields
from seamark._base.system_calls import sealed_memfd
from seamark._worker.activity.canaries import worker_page
from seamark._worker.activity.progress import InHand, ProgressPage
from seamark._worker.hangs.stacks import offer_stacks

MAX_LOADERS = 100
_WORDS = 5
_PF_EXITING = 0x4
"""The flag in proc_pid_stat(5) that marks an exiting or zombie process."""

_page: ProgressPage | None = None


def share_with_agent(worker: WorkerEnvironment) -> None:
    """Tell the agent from now on what this process works on, so that it knows where the process crashed or hangs."""
    global _page
    # A child of the worker has no page: the worker sees how its child ends.
    if _page is None and multiprocessing.parent_process() is None:
        _page = worker_page(worker.incarnation)
        offer_stacks(_page)


def set_in_hand(what: InHand | None) -> None:
    """Note what this process works on now; None for nothing."""
    if _page is not None:
        _page.take_in_hand(what)


class LoaderMemory:
    """Shared memory that records each DataLoader worker's current batch. Create it before the workers start.

    Args:
        fd: in a worker that was not forked, the descriptor of the trainer's memory.
    """

    def __init__(self, fd: int | None = None) -> None:
        size = 8 * _WORDS * MAX_LOADERS
        self.fd = sealed_memfd("seamark-loaders", size) if fd is None else fd
        weakref.finalize(self, os.close, self.fd)
        self._words = memoryview(mmap.mmap(self.fd, size)).cast("Q")

    def set(self, loader: int, what: InHand | None) -> None:
        """Note what this process, the DataLoader's worker with this number, loads now; None for nothing."""
        at = _WORDS * loader
        if loader >= MAX_LOADERS:
            return
        self._words[at] = 0
        if what is not None:
            for word, number in enumerate(what, at + 1):
                self._words[word] = number
            self._words[at] = os.getpid()

    def crashed(self) -> InHand | None:
        """Returns the batch that a DataLoader worker was loading when it died, or None."""
        for at in range(0, len(self._words), _WORDS):
            pid, lease_id, batch, start, stop = self._words[at : at + _WORDS]
            if pid and _has_ended(pid):
                return InHand(lease_id, batch, start, stop)
        return None


loaders: LoaderMemory | None = None
"""The memory of the latest ``ShardDataset`` in this process."""


def _has_ended(pid: int) -> bool:
    """Returns whether a process has exited or is exiting.

    The DataLoader may see a worker's sockets close before its exit is reported.
    """
    try:
        fields = stat_fields(f"/proc/{pid}/stat")
    except OSError:
        return True
    return bool(int(fields[6]) & _PF_EXITING)
