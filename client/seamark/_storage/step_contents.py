"""Reads the states in a checkpoint without any ranks. It is read-only and runs no saved code."""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterator
from typing import Any

import torch

from seamark._checkpoint_files.marks import CheckpointError
from seamark._migrations.state import NewerState, check_version, upgrade, version_of
from seamark._objects.chunks import ChunkedFile, DamagedObject
from seamark._state.checksums import matches
from seamark._state.schema import Content
from seamark._storage.catalog import SavedStep
from seamark._storage.disk.object_directory import StoredSnapshotFile, open_directory
from seamark._storage.disk.state_directory import StateDirectory, parts_of_step, snapshot_of_step
from seamark._storage.memory.index import state_of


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
        """Downloads and verifies a tensor, and frees that memory afterwards. Only a whole tensor has a checksum."""
        starts = ((file, torch.frombuffer(file.data, dtype=torch.uint8).data_ptr()) for file in self._files)
        places = [(file, at) for file, start in starts if 0 <= (at := tensor.data_ptr() - start) < file.size]
        with _as_checkpoint_error():
            for file, offset in places:
                file.fetch(offset, tensor.nbytes)
        known = self._contents.get(tensor.data_ptr())
        if known and tensor.nbytes >= known[0].size and not matches(known[1], known[0]):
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
