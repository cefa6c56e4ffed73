"""Stores a run's anchor, a checkpoint from the start of an epoch, in a folder that the rotation does not reach."""

from __future__ import annotations

import contextlib
import copy
from collections.abc import Callable, Sequence
from typing import Any

from seamark._base.disk_space import free_bytes
from seamark._base.script_files import largest_checkpoint
from seamark._checkpoint_files.saving import writing
from seamark._objects.archive import JOBS, Archive
from seamark._objects.store import BucketUnreachableError, ObjectStore, StoreError
from seamark._state.schema import Shard
from seamark._storage.disk.disk_storage import DiskStorage
from seamark._storage.disk.object_directory import open_directory
from seamark._storage.disk.reader import StateReader, newest_step
from seamark._storage.disk.room import has_plenty
from seamark._storage.disk.state_directory import StateDirectory
from seamark._storage.interface import Found, Template
from seamark._storage.memory.index import SnapshotView
from seamark._torch.group import gather, own_rank, totals
from seamark._worker.calls.call import Call

BLOCKING_PATIENCE = 2.0
"""The seconds for which a request to a bucket is retried while the training waits for it."""
WRITING_PATIENCE = 10.0
"""The seconds for which a request of an anchor's write is retried. The next checkpoint waits for that write."""


class AnchorStorage(DiskStorage):
    """Reads and writes the anchor of the checkpoint directory ``main``. All methods are collective.

    It has the same thread as the storage of the checkpoints, so their writes never overlap.
    """

    def __init__(self, main: StateDirectory, call: Call, shards: Sequence[Shard]) -> None:
        self._main = main
        directory = open_directory(main.of_anchors, 1)
        # So a cancellation reaches either write.
        directory.streaming = main.streaming
        directory.store.is_cancelled = main.store.is_cancelled
        super().__init__(directory, call, shards, None)
        self.reports = False

    def find(self, until: int) -> int | None:
        """Returns the step of the anchor, or None if there is none up to step ``until``. This reads no tensor."""
        directory = self._directory
        directory.look_together()
        told = gather((newest_step(directory), directory.all_steps()))
        complete = [step for step, _ in told if step is not None and step <= until]
        seen = [step for _, steps in told for step in steps if step <= until]
        # If hosts have disks of their own, none sees all parts. Only the newest write can have been cut off.
        return max(complete) if complete else min(seen, default=None)

    def read_step(self, template: Template, step: int) -> Found | None:
        """Returns this rank's state from the anchor of ``step``, or None if that is incomplete or damaged."""
        return StateReader(self._directory, list(self._shards)).read_newest(template, only=step)

    def prepare_anchor(self, step: int, snapshot: SnapshotView, size: int, group: Any) -> Callable[[], None] | None:
        """Returns the function that writes this rank's part of an anchor of ``size`` bytes; None without room."""
        (lacking,) = totals([not self._has_place(size)], group)
        if lacking:
            return None
        # Reads come before the first write, and keep the user's timeout.
        self._directory.store.patience = WRITING_PATIENCE
        write_part = self.prepare_snapshot(step, snapshot, group)

        def write() -> None:
            if write_part:
                write_part()
                with contextlib.suppress(OSError), writing():
                    self._drop_others(step)

        return write

    def _has_place(self, size: int) -> bool:
        if not self._directory.has_manifests:
            place = str(self._main.path)
            # An anchor is only a reserve, so the checkpoints and the script's own files come first.
            return has_plenty(free_bytes(place) - (self._main.kept + 1) * size, size, largest_checkpoint(place))
        JOBS[self._directory.store.location] = JOBS.get(self._main.store.location, "")
        try:
            if own_rank() == 0:
                self._take_over()
        except OSError:
            return False
        return True

    def _take_over(self) -> None:
        """Makes this job the owner of the anchor's folder in a bucket, if it owns that of the checkpoints."""
        archive = _impatient_archive(self._directory.store)
        try:
            archive.check_owner()
        except BucketUnreachableError:
            raise
        except StoreError:
            if self._main.has_manifests:
                _impatient_archive(self._main.store).check_owner()
            archive.take_over()

    def _drop_others(self, step: int) -> None:
        """Removes the other anchors, if this rank is the last to finish that of ``step``."""
        directory = self._directory
        if directory.has_manifests:
            directory.drop_superseded()
        elif newest_step(directory) == step:
            for other in directory.all_steps() - {step}:
                directory.drop_step(other)


def _impatient_archive(store: ObjectStore) -> Archive:
    impatient = copy.copy(store)
    impatient.patience = BLOCKING_PATIENCE
    return Archive(impatient)
