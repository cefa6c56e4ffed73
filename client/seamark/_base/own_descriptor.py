"""Keeps a file descriptor open when this process calls exec, without leaking it to subprocesses.

The fork server loads this file by path, so it imports only the standard library and ``patching``.
"""

from __future__ import annotations

import contextlib
import functools
import os
from collections.abc import Callable
from typing import Any

from .patching import redirect, reserve


@functools.cache
def prepare() -> list[Any]:
    """Reserves the functions that `keep_in_this_process` hooks. The fork server calls it before its imports."""
    # The other functions of this family call these two.
    return reserve([(os, "execv"), (os, "execve")])


def keep_in_this_process(fd: int) -> None:
    """Makes ``fd`` survive this process's own exec, but not that of its subprocesses.

    Linux has one flag for both, so ``fd`` is inheritable only while this process calls ``os.exec*``.
    """
    pid, file = os.getpid(), os.fstat(fd)

    def set_inheritable(inheritable: bool) -> None:
        # The script may have forked, or have closed the file and opened another one with its number.
        with contextlib.suppress(OSError):
            if os.getpid() == pid and os.path.samestat(os.fstat(fd), file):
                os.set_inheritable(fd, inheritable)

    def with_descriptor(execute: Callable[..., None], /, *args: Any, **kwargs: Any) -> None:
        set_inheritable(True)
        try:
            execute(*args, **kwargs)
        finally:
            set_inheritable(False)

    set_inheritable(False)
    for replacement in prepare():
        redirect(replacement, with_descriptor)
