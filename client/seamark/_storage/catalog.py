"""Finds and reads the checkpoints under a path or URL without any ranks. It is read-only and runs no saved code."""

from __future__ import annotations

import contextlib
import os
import re
from collections.abc import Callable, Iterator
from typing import Any, NamedTuple

import torch

from seamark._base.urls import is_url
from seamark._checkpoint_files.marks import CheckpointError
from seamark._migrations.state import NewerState, check_version, upgrade, version_of
from seamark._objects.archive import CHUNKS
from seamark._objects.chunks import ChunkedFile, DamagedObject
from seamark._objects.locations import any_store
from seamark._state.checksums import matches
from seamark._state.schema import KEYS, Content, Metadata, metadata
from seamark._storage.disk.object_directory import StoredSnapshotFile, open_directory
from seamark._storage.disk.reader import parts_of_step, snapshot_of_step
from seamark._storage.disk.state_directory import StateDirectory
from seamark._storage.memory.index import small_entry, state_of

OF_A_SAVE = re.compile(
    r"step_\d+\.done|shard(-\d+)+|snapshot_\d+_\w+|step_\d+_[0-9a-f]{16}|(step|snapshot)_\d+\..*\.json"
)
OF_SEAMARK = re.compile(r"_seamark(?!\.jobs|\.parent|.*\.removed)|(loop|trainer|training|final)-\d+$|abandoned-\d")
DEEPEST, MOST_FOLDERS = 2, 200
"""Limits on searching the user's own folders: the maximum depth, and the maximum number of subfolders of each."""


class SavedStep(NamedTuple):
    """A checkpoint of the run in ``directory``, with its size in bytes and the Unix time at which it was saved.

    ``loss`` is the latest one that a rank had recorded by then, in the step ``loss_step``. ``has_shares`` is whether
    each rank has written a file, which ``torch.load`` can't read.
    """

    directory: str
    step: int
    is_emergency: bool
    size: int
    saved_at: float
    is_complete: bool
    is_pinned: bool
    loss_step: int | None = None
    loss: float | None = None
    has_shares: bool = False


def trainings_in(location: str, depth: int = 0) -> Iterator[str]:
    """Yields the checkpoint directories under ``location``.

    Raises an OSError if the location, or one of Seamark's folders, can't be listed.
    """
    found = any_store(location, 10.0).listing()
    if any(map(OF_A_SAVE.fullmatch, (*found.objects, *found.folders))):
        yield location
    others = [
        name for name in sorted(found.folders) if not (name[0] in "._" or name == CHUNKS or OF_A_SAVE.fullmatch(name))
    ]
    for name in sorted(filter(OF_SEAMARK.match, found.folders)):
        yield from trainings_in(f"{location}/{name}", DEEPEST)
    for name in others[:MOST_FOLDERS] if depth < DEEPEST else ():
        # A folder of another user, such as lost+found, is none of the run's.
        if not OF_SEAMARK.match(name) and (is_url(location) or os.access(f"{location}/{name}", os.R_OK | os.X_OK)):
            yield from trainings_in(f"{location}/{name}", depth + 1)


def steps_in(location: str) -> Iterator[SavedStep]:
    """Yields the checkpoints of one run, oldest first."""
    directory = open_directory(location)
    files, pinned = list(directory.files()), directory.pinned()
    for step, is_snapshot, is_emergency in sorted({file[:3] for file in files}):
        own = [file for file in files if file[:3] == (step, is_snapshot, is_emergency)]
        saved = _metadata_of_snapshot(directory, step) if is_snapshot else _metadata_of_checkpoint(directory, step)
        size, at = sum(file.size for file in own), max(file.at for file in own)
        yield SavedStep(
            location,
            step,
            is_emergency,
            size,
            at,
            saved is not None,
            step in pinned and (directory.has_manifests or not is_emergency),
            *(saved or {}).get("recorded_loss", ()),
        )._replace(has_shares=is_snapshot)


def _metadata_of_checkpoint(directory: StateDirectory, step: int) -> Metadata | None:
    """Returns the metadata of a checkpoint's first part, or None if the checkpoint is not complete."""
    parts = parts_of_step(directory, step)
    return (directory.read_metadata(parts[0], step) or {}) if parts else None


def _metadata_of_snapshot(directory: StateDirectory, step: int) -> Metadata | None:
    """Returns the recorded loss of the first rank's share, or None if it is not complete."""
    found = [file.description for file in snapshot_of_step(directory, step) if file.description]
    if not found:
        return None
    first = min(found, key=lambda each: each.rank)
    return metadata(small_entry(first, KEYS["recorded_loss"]))


class StepContents:
    """The contents of a complete checkpoint, with one state per part or rank. Access tensors only within `reading`.

    Raises:
        CheckpointError: the checkpoint is corrupt, is gone, or has a later version than this release reads.
    """

    def __init__(self, saved: SavedStep, on_progress: Callable[[int], object] = bool) -> None:
        self._saved, self._files = saved, list[ChunkedFile]()
        self._contents: dict[int, tuple[Content, torch.Tensor]] = {}
        """For the ranks' shares, each tensor's checksum and bytes, keyed by its address."""
        directory = open_directory(saved.directory)
        stored = self._of_snapshot(directory) if saved.has_shares else self._of_checkpoint(directory)
        self.states = [self._upgraded(state) for state in stored]
        if not self.states:
            raise CheckpointError(f"step {saved.step} in {saved.directory} is not complete")
        for file in self._files:
            file.on_progress = on_progress

    @contextlib.contextmanager
    def reading(self, tensor: torch.Tensor) -> Iterator[None]:
        """Downloads and verifies a tensor, and frees that memory afterwards."""
        starts = ((file, torch.frombuffer(file.data, dtype=torch.uint8).data_ptr()) for file in self._files)
        places = [(file, at) for file, start in starts if 0 <= (at := tensor.data_ptr() - start) < file.size]
        with _as_checkpoint_error():
            for file, offset in places:
                file.fetch(offset, tensor.nbytes)
        if (known := self._contents.get(tensor.data_ptr())) and not matches(known[1], known[0]):
            raise CheckpointError(f"a tensor of step {self._saved.step} in {self._saved.directory} is damaged")
        yield
        for file, offset in places:
            file.release(offset + tensor.nbytes)

    def verify(self) -> None:
        """Verifies the checkpoint's checksums, and raises a CheckpointError on a mismatch."""
        with _as_checkpoint_error():
            for file in self._files if not self._contents else ():
                file.verify()
        for _, (_, data) in sorted(self._contents.items()):
            with self.reading(data):
                pass

    def _upgraded(self, state: Any) -> Any:
        if isinstance(state, dict):
            try:
                check_version(version_of(state), self._saved.directory)
            except NewerState as refusal:
                raise CheckpointError(refusal.reason) from None
        return upgrade(state)

    def _of_checkpoint(self, directory: StateDirectory) -> Iterator[Any]:
        for part in parts_of_step(directory, self._saved.step):
            state, file = directory.map(part, self._saved.step)
            self._files += [file] if file else []
            yield state

    def _of_snapshot(self, directory: StateDirectory) -> Iterator[Any]:
        by_rank, stored = {}, dict[Content, torch.Tensor]()
        for file in snapshot_of_step(directory, self._saved.step):
            assert file.description is not None
            by_rank[file.description.rank], data = (
                file.description,
                file.for_reading() if file.description.size else b"",
            )
            self._files += [file.file] if isinstance(file, StoredSnapshotFile) else []
            for content, offset in file.description.stored():
                stored[content] = torch.frombuffer(data, dtype=torch.uint8, count=content.size, offset=offset)
        self._contents = {data.data_ptr(): (content, data) for content, data in stored.items()}
        return (state_of(by_rank[rank].entries, stored.__getitem__, may_copy=False) for rank in sorted(by_rank))


@contextlib.contextmanager
def _as_checkpoint_error() -> Iterator[None]:
    try:
        yield
    except DamagedObject as error:
        raise CheckpointError(str(error)) from None
