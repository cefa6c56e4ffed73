"""A process that is short of file descriptors."""

from __future__ import annotations

import os
import resource
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path


@contextmanager
def descriptors(spare: int) -> Iterator[None]:
    """Within this block no more than so many can be opened."""
    lowest = [os.open(os.devnull, os.O_RDONLY) for _ in range(spare + 1)]
    for descriptor in lowest:
        os.close(descriptor)
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (max(lowest), hard))
    try:
        yield
    finally:
        resource.setrlimit(resource.RLIMIT_NOFILE, (soft, hard))


@contextmanager
def full_table(pid: int = 0) -> Iterator[None]:
    """The process, this one by default, gets no further descriptor."""
    usual = resource.prlimit(pid, resource.RLIMIT_NOFILE)
    used = {int(fd) for fd in os.listdir(f"/proc/{pid or os.getpid()}/fd")}
    if not pid:
        # That of the look itself is closed by now.
        used = {fd for fd in used if Path(f"/proc/self/fd/{fd}").exists()}
    resource.prlimit(pid, resource.RLIMIT_NOFILE, (min(set(range(len(used) + 1)) - used), usual[1]))
    try:
        yield
    finally:
        with suppress(ProcessLookupError):
            resource.prlimit(pid, resource.RLIMIT_NOFILE, usual)
