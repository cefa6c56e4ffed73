"""Finds out whether a disk has room. A quota shows only when a write fails, so some of these functions write."""

from __future__ import annotations

import errno
import math
import os
import tempfile
from pathlib import Path

NO_ROOM = (errno.ENOSPC, errno.EDQUOT)
"""The errors of a write to a full disk, and of a write beyond the user's quota."""
PROBE_BYTES = 256 << 10


def free_bytes(path: str | Path) -> float:
    """Returns the bytes that this user may write to the disk of ``path``; infinite if the file system does not say."""
    try:
        disk = os.statvfs(nearest_existing(path))
    except OSError:
        return math.inf
    # Root may also use the reserved blocks.
    blocks = disk.f_bfree if os.geteuid() == 0 else disk.f_bavail
    return blocks * disk.f_frsize if disk.f_blocks else math.inf


def is_out_of_room(path: str | Path, size: int = PROBE_BYTES) -> bool:
    """Returns whether a full disk or a quota refuses a new file of ``size`` bytes in the directory ``path``."""
    try:
        with tempfile.TemporaryFile(dir=nearest_existing(path)) as file:
            # Some file systems compress zeros, and NFS reports a quota only when it sends the data.
            file.write(os.urandom(size))
            file.flush()
            os.close(os.dup(file.fileno()))
    except OSError as error:
        return error.errno in NO_ROOM
    return False


def nearest_existing(path: str | Path) -> Path:
    """Returns ``path`` if it exists, and otherwise the nearest directory above it that does."""
    path = Path(path).absolute()
    return next((each for each in (path, *path.parents) if os.path.exists(each)), path)
