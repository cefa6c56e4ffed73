"""The job's memory on this node: a file in memory in which workers leave their state for the workers after them."""

from __future__ import annotations

from .log import log_line
from .system_calls import memfd_create

# As in seamark.environment and seamark.host_memory.
MEMORY_FD = "SEAMARK_MEMORY_FD"
MEMORY_NAME = "seamark-memory"


def new_memory() -> int | None:
    """The descriptor of an empty file; None if the system refuses."""
    try:
        return memfd_create(MEMORY_NAME)
    except OSError as error:
        log_line(f"can't create the memory for snapshots, so workers get none: {error.strerror}")
        return None
