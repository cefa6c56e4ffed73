"""Remembers where the script saves its own checkpoints during training, so that Seamark can leave room for the next."""

from __future__ import annotations

import contextlib
import os
from collections.abc import Iterable

from seamark._base.disk_space import nearest_existing

MOST_PATHS = 16

_paths: list[str] = []
"""The files to which the script has saved most recently, the latest last."""


def note_checkpoint(path: str) -> None:
    """Records that the script saves a checkpoint to ``path``."""
    _paths[:] = [*(other for other in _paths if other != path), path][-MOST_PATHS:]


def largest_checkpoint(place: str, *, without: str = "") -> int:
    """Returns the size of the script's largest recent checkpoint on the disk of ``place``, or 0."""
    return max(sizes_on_disk_of(place, [path for path in _paths if path != without]), default=0)


def sizes_on_disk_of(place: str, paths: Iterable[str]) -> list[int]:
    """Returns the sizes of those ``paths`` that exist on the same file system as ``place``."""
    sizes, device = [], None
    for path in paths:
        with contextlib.suppress(OSError):
            device = nearest_existing(place).stat().st_dev if device is None else device
            if (status := os.stat(path)).st_dev == device:
                sizes.append(status.st_size)
    return sizes
