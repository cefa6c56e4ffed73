"""Keeps the last checkpoint that has the script's files out of the rotation, while later uploads of them fail."""

from __future__ import annotations

import contextlib

from seamark._objects.saves import WITH_FILES
from seamark._storage.disk.reader import newest_step
from seamark._storage.disk.state_directory import StateDirectory


class LastWithFiles:
    """Sets and removes the mark. It is stored beside the checkpoints, so that it also holds for the next job.

    Attributes:
        sent_step: the step of this rank's latest write whose files are stored.
    """

    def __init__(self) -> None:
        self.sent_step: int | None = None
        self._may_be_marked = True

    def keep(self, directory: StateDirectory, complete: int | None) -> None:
        """Marks the newest complete checkpoint, unless one is marked. Call it before a write that lacks its files."""
        self._may_be_marked = True
        with contextlib.suppress(OSError):
            step = newest_step(directory) if complete is None else complete
            if step is not None and not _marks(directory):
                directory.store.put(f"step_{step:08d}.last-with-files")

    def release(self, directory: StateDirectory) -> None:
        """Removes the mark. Call it when a later checkpoint is complete with its files."""
        with contextlib.suppress(OSError):
            if self._may_be_marked:
                directory.store.delete(_marks(directory))
                self._may_be_marked = False


def _marks(directory: StateDirectory) -> list[str]:
    return list(filter(WITH_FILES.fullmatch, directory.store.listing().objects))
