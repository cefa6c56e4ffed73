"""The soft limit of file descriptors. Seamark's own processes raise it, and the user's programs get it back.

torchrun leaves the limit alone, and a program that uses ``select`` may rely on the usual 1,024.
"""

from __future__ import annotations

import os
import resource
from collections.abc import Callable, MutableMapping
from contextlib import suppress
from functools import partial

_INHERITED = "SEAMARK_INHERITED_OPEN_FILES"
"""Carries the inherited limit to a worker that is started by exec, which removes the variable."""
OPENED_MEANWHILE = 64
"""The descriptors that other threads may open before a child is spawned."""

_inherited: int | None = None
"""The soft limit before it was raised; None if it was not."""


def raise_limit() -> None:
    """Raises this process's soft limit to its hard limit, if the system allows that."""
    global _inherited
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    if soft == hard:
        return
    with suppress(OSError, ValueError):
        resource.setrlimit(resource.RLIMIT_NOFILE, (hard, hard))
        _inherited = soft


def restore_limit() -> None:
    """Gives a forked child the soft limit that its parent had before `raise_limit`."""
    global _inherited
    if (restore := restorer()) is not None:
        restore()
    _inherited = None


def restorer() -> Callable[[], object] | None:
    """Returns a ``preexec_fn`` that restores the inherited soft limit; None if it was not raised.

    The function runs no Python code and takes no lock, so it is safe in a process that has threads.
    """
    return None if _inherited is None else _setter(_inherited)


def variables_for_exec() -> dict[str, str]:
    """Returns the environment variables with which `restore_after_exec` finds the inherited limit."""
    return {} if _inherited is None else {_INHERITED: str(_inherited)}


def restore_after_exec(environ: MutableMapping[str, str]) -> None:
    """Sets the soft limit that `variables_for_exec` has put into ``environ``, and removes it from there."""
    if (soft := environ.pop(_INHERITED, "")).isdecimal():
        _setter(int(soft))()


def close_all_from(first: int) -> None:
    """Closes the descriptors from ``first`` upwards, in a time that does not depend on the limit."""
    os.closerange(first, _highest() + 1)


def closing_from(first: int) -> list[tuple[int, int]]:
    """Returns the file actions with which ``os.posix_spawn`` closes the descriptors from ``first`` upwards.

    Native libraries open inheritable ones, and a child that has that of an HDF5 file holds its lock. `close_all_from`
    in the child comes too late for that, but also reaches the descriptors above the soft limit.
    """
    limit, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
    end = min(_highest() + OPENED_MEANWHILE, limit)
    return [(os.POSIX_SPAWN_CLOSE, number) for number in range(first, end)]


def _highest() -> int:
    return max(map(int, os.listdir("/proc/self/fd")))


def _setter(soft: int) -> Callable[[], object]:
    # An operator may have lowered the hard limit of the running process.
    _, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    return partial(resource.setrlimit, resource.RLIMIT_NOFILE, (min(soft, hard), hard))
