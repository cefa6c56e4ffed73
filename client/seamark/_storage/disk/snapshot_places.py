"""Destinations for emergency checkpoints: a directory or an object store. This module does not import torch."""

from __future__ import annotations

import contextlib
import functools
import os
from pathlib import Path

from seamark._base.job_settings import KEPT_SAVES
from seamark._checkpoint_files.job_lock import last_job
from seamark._checkpoint_files.streams import Streaming
from seamark._objects.archive import CHUNKS, JOBS, Archive
from seamark._objects.chunks import DamagedObject
from seamark._objects.saves import Upload
from seamark._objects.store import ObjectStore
from seamark._storage.disk import snapshot_files
from seamark._storage.memory.description import Description, decode, is_complete
from seamark._storage.memory.retention import Version


class InFolder:
    """Writes emergency checkpoints to an ordinary directory, in the format of ``snapshot_files``."""

    look_every = 0.05

    def __init__(self, directory: str, job: str) -> None:
        self._directory, self._job = Path(directory), job
        self._description_in = functools.cache(snapshot_files.description_in)

    def check_owner(self) -> None:
        """Raises an OSError if the directory was deleted, or has since been used by another job.

        Writing to it would let a new run resume from a state that was deliberately discarded.
        """
        if (owner := last_job(self._directory)) not in (None, self._job) or not self._directory.exists():
            raise OSError(f"the job {owner} has used it since" if owner else "it does not exist any more")

    def has_begun(self, version: Version) -> bool:
        """Whether any host has begun to write a version."""
        return snapshot_files.folder_of(self._directory, version).exists()

    def write(self, description: Description, data: memoryview) -> None:
        """Writes one rank's snapshot file, unless it already exists."""
        folder = snapshot_files.folder_of(self._directory, description.version)
        snapshot_files.write(folder, description, [data[: description.size]], Streaming())

    def descriptions(self, version: Version) -> list[Description]:
        """The descriptions in the finished files of a version."""
        files = snapshot_files.files_in(snapshot_files.folder_of(self._directory, version))
        return [*filter(None, map(self._description_in, files))]

    def progress(self, version: Version) -> int:
        """A number that changes while any host writes; -1 if a file was renamed just now, or the folder is missing."""
        with contextlib.suppress(FileNotFoundError):
            return sum(map(_size_of, snapshot_files.folder_of(self._directory, version).iterdir()))
        return -1

    def remove_until(self, step: int) -> None:
        """Removes the emergency checkpoints up to and including ``step``."""
        snapshot_files.remove_until(self._directory, step)

    def discard(self, version: Version) -> None:
        """Removes what a failed save has written, unless the files are complete nevertheless."""
        with contextlib.suppress(OSError):
            if not is_complete(self.descriptions(version)):
                snapshot_files.remove_folder(snapshot_files.folder_of(self._directory, version))


class InStore:
    """Writes emergency checkpoints to a bucket or a mounted bucket, with the same interface as `InFolder`."""

    look_every = 0.5

    def __init__(self, store: ObjectStore, job: str) -> None:
        JOBS[store.location] = job
        self._archive, self._description_in = Archive(store), functools.cache(self._read_description)
        self.check_owner = self._archive.check_owner

    def has_begun(self, version: Version) -> bool:
        return any(_is_of(each, version) for each in self._archive.begun())

    def write(self, description: Description, data: memoryview) -> None:
        archive, version, part = (
            self._archive,
            description.version,
            snapshot_files.name_of(description).replace(".", "-"),
        )
        if not any(_is_of(each, version) and each.part == part for each in archive.published()):
            upload = archive.new_upload("snapshot", version.step, version.attempt, part, version.ranks)
            # Always keep the previous checkpoint: no reader has verified this snapshot's checksums yet.
            archive.publish(upload, description.encode(), [data[: description.size]], max(KEPT_SAVES.read(), 2))

    def descriptions(self, version: Version) -> list[Description]:
        return [
            *filter(None, (self._description_in(each) for each in self._archive.published() if _is_of(each, version)))
        ]

    def progress(self, version: Version) -> int:
        begun = (each for each in self._archive.begun() if _is_of(each, version))
        return sum(len(self._archive.store.listing(f"{CHUNKS}/{each}").objects) for each in begun)

    def remove_until(self, step: int) -> None:
        """Does nothing, because the upload that completes a checkpoint already deletes the superseded ones."""

    def discard(self, version: Version) -> None:
        """Does nothing, because an upload without a manifest is no state, and a later checkpoint deletes it."""

    def _read_description(self, upload: Upload) -> Description | None:
        with contextlib.suppress(DamagedObject):
            return decode(self._archive.open(upload).header())
        return None


def _is_of(upload: Upload, version: Version) -> bool:
    return upload[:3] == ("snapshot", version.step, version.attempt)


def _size_of(path: Path) -> int:
    """Returns a file's current size. The file is opened, because NFS otherwise caches sizes for 3 s or more."""
    with open(path, "rb", buffering=0) as file:
        return os.fstat(file.fileno()).st_size
