"""The job's memory on this node: a memfd in which workers keep snapshots for their replacements.

The fork server, its agent and all workers hold it open, and the kernel frees it when the last of them has closed it. So
a new fork server gets it from its agent. Otherwise it finds it in /proc by its name, as a new agent does. Workers write
it (`seamark._worker.host.host_memory`).
"""

from __future__ import annotations

import contextlib
import fcntl
import hashlib
import os
from collections.abc import Iterable

from ..shared import marks, system_calls
from .log import log_line
from .processes import descriptors

# As in seamark._base.environment and seamark._worker.host.host_memory.
MEMORY_FD = "SEAMARK_MEMORY_FD"
MEMORY_NAME = "seamark-memory"
SAVE_ORDER = b"/save order "
CLOSING_ORDER = b"closing order "
INTERRUPTED, SAVES_AT_SIGTERM, DEBUGGER_QUIT = (1 << 41) - 1, (1 << 41) - 2, (1 << 41) - 3
ON_OTHER_HOSTS = (1 << 41) - 4
NAMES_PAGE = 4096
"""Page size of the table of area names at the start of the job's memory. No name crosses a page boundary."""

AFTER_EXEC = 5
"""File descriptor number of the job's memory in a worker that is started by exec."""


def keepers_memory(socket_path: str, from_agent: int | None) -> int | None:
    """Take the job's memory from the agent or a worker, or create it. Returns None on an OS error."""
    try:
        fd = find_memory(socket_path, marks.marked()) if from_agent is None else from_agent
        if fd is None:
            fd = system_calls.memfd_create(_name(socket_path))
        try:
            # `spawn` overwrites the lower numbers before it duplicates this descriptor.
            return fcntl.fcntl(fd, fcntl.F_DUPFD_CLOEXEC, AFTER_EXEC + 1)
        finally:
            os.close(fd)
    except OSError as error:
        log_line(f"can't create the memory for snapshots, so workers get none: {error.strerror}")
        return None


def find_memory(socket_path: str, pids: Iterable[int]) -> int | None:
    """Open the memory of the job that uses `socket_path` through one of `pids`. Returns None if none holds it."""
    wanted = f"/memfd:{_name(socket_path)} (deleted)"
    for pid in pids:
        for fd, target in descriptors(pid).items():
            if target == wanted:
                with contextlib.suppress(OSError):
                    return os.open(f"/proc/{pid}/fd/{fd}", os.O_RDWR | os.O_CLOEXEC)
    return None


def empty(memory: int | None) -> None:
    """Free the snapshots of a job that has ended, although its programs may keep the memory open."""
    if memory is not None:
        size = os.fstat(memory).st_size
        os.ftruncate(memory, 0)
        # An access beyond the end would kill a process that has it mapped.
        os.ftruncate(memory, size)


def has_save_order(memory: int | None) -> bool:
    """Whether a worker has recorded in the job's memory where its snapshots should be saved."""
    return _has_area(memory, SAVE_ORDER)


def has_closing_order(memory: int | None) -> bool:
    """Whether a worker has recorded in the job's memory that its run ends with the job's success."""
    return _has_area(memory, CLOSING_ORDER)


def _has_area(memory: int | None, name: bytes) -> bool:
    at = 0
    while memory is not None and (names := os.pread(memory, NAMES_PAGE, at).rstrip(b"\0")):
        if name in names:
            return True
        at += NAMES_PAGE
    return False


def has_flag(memory: int | None, offset: int) -> bool:
    """Whether a worker has set a flag in the job's memory."""
    return memory is not None and any(os.pread(memory, 1, offset))


def announce_interrupt(memory: int | None) -> bool:
    """Tell the workers that SIGINT will end the job. Returns False if they must get SIGTERM instead.

    A script may save only at SIGTERM. And without the flag, one that catches `KeyboardInterrupt` would count as
    finished, and lose its checkpoints.
    """
    with contextlib.suppress(OSError):
        if memory is not None and not has_flag(memory, SAVES_AT_SIGTERM):
            return os.pwrite(memory, b"\1", INTERRUPTED) == 1
    return False


def _name(socket_path: str) -> str:
    # The path has a random part. It is the same for all keepers of a job on this node, and for no other job.
    return f"{MEMORY_NAME}-{hashlib.blake2b(os.fsencode(socket_path), digest_size=8).hexdigest()}"
