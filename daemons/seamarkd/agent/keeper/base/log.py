"""Logging to the fork server's `keeper.log`."""

from __future__ import annotations

import contextlib
import os
import sys


def log_line(sentence: str, fd: int | None = None) -> None:
    """Write one line, without a buffer: a worker forked later would print what a buffer still holds.

    If the disk is full, the line is lost.
    """
    line = "".join(char if char.isprintable() else ascii(char)[1:-1] for char in sentence)
    with contextlib.suppress(OSError):
        os.write(fd or sys.stderr.fileno(), f"keeper[{os.getpid()}]: {line}\n".encode(errors="backslashreplace"))
