"""What the reader and the writer of checkpoints need of the place where these are."""

# ruff: noqa: B027 - these methods are optional
from __future__ import annotations

import abc
import contextlib
import time
from collections.abc import Collection, Iterator, Sequence
from pathlib import Path
from typing import Any, NamedTuple

from seamark._objects import saves
from seamark._objects.chunks import ChunkedFile
from seamark._objects.store import ObjectStore
from seamark._state.schema import Metadata, PackedState, Shard
from seamark._storage.memory.index import HasSnapshot
from seamark.checkpointing.saving import SaveGuard
from seamark.checkpointing.streams import Streaming


class SavedFile(NamedTuple):
    """A part of a checkpoint, or a file of a last save, with its bytes and its Unix time."""

    step: int
    is_snapshot: bool
    size: int
    at: float


class StateDirectory(abc.ABC):
    """The saves of one training, as this rank sees them. No method needs another rank, and any thread may call one.

    Attributes:
        store: reads and writes the small files beside them.
        kept: the number of saves that the user wants to keep.
        streaming: can cancel a write.
        has_manifests: whether it is object storage. There, the write that completes a save deletes what that
            supersedes, so `drop`, `drop_snapshots` and `drop_other_parts` do nothing.
    """

    path: str | Path
    has_manifests = False

    def __init__(self, store: ObjectStore, kept: int) -> None:
        self.store, self.kept, self.streaming = store, kept, Streaming()

    @abc.abstractmethod
    def lock(self, job: str, *, is_checked: bool, is_new: bool = False) -> None:
        """Marks it as used by a job. One rank passes ``is_new``, once in a job.

        Raises:
            WrongDirectory: it is checked and another running job has it, or it is a store that can't be used.
        """

    @abc.abstractmethod
    def remove(self) -> None:
        """Removes it with all that is in it."""

    @abc.abstractmethod
    def parts(self) -> list[Shard]:
        """The parts that have a place here, with or without steps."""

    @abc.abstractmethod
    def steps(self, part: Shard) -> set[int]:
        """The steps of a part that were written to their end."""

    @abc.abstractmethod
    def snapshot_steps(self) -> set[int]:
        """The steps of which the last save of a job has written anything."""

    @abc.abstractmethod
    def snapshots(self, step: int) -> Sequence[HasSnapshot]:
        """The files of such a step."""

    @abc.abstractmethod
    def files(self) -> Iterator[SavedFile]:
        """All finished files, also those of steps that are not complete."""

    @abc.abstractmethod
    def seconds_for(self, size: int) -> float:
        """Measures how long so many bytes take to be saved."""

    @abc.abstractmethod
    def verify(self, part: Shard, step: int) -> None:
        """Raises a CheckpointError if a part is missing, or known to be damaged."""

    @abc.abstractmethod
    def read(self, part: Shard, step: int) -> Any:
        """A saved part; None if there is none. Raises a CheckpointError if it is damaged."""

    def map(self, part: Shard, step: int) -> tuple[Any, ChunkedFile | None]:
        """Like `read`. If a file is returned too, the tensors are valid only where that has been fetched."""
        return self.read(part, step), None

    @abc.abstractmethod
    def read_metadata(self, part: Shard, step: int) -> Metadata | None:
        """The metadata of a part, whose tensors are neither read nor verified; None if it can't be read."""

    @abc.abstractmethod
    def write(
        self, part: Shard, step: int, state: PackedState, guard: SaveGuard | None, complete: int | None = None
    ) -> None:
        """Writes a part whole or not at all, and removes old ones. ``guard`` may refuse it."""

    @abc.abstractmethod
    def drop_after(self, step: int) -> None:
        """Removes all later steps."""

    def complete_steps(self) -> set[int]:
        """The steps that manifests prove to have been saved completely."""
        return set()

    def look_again(self) -> None:
        """Forgets a listing that it has kept."""

    def add(self, part: Shard) -> None:
        """Makes the place for a part. If that fails, the first write reports it."""

    def drop(self, part: Shard, step: int) -> None:
        """Removes a part."""

    def drop_snapshots(self, step: int) -> None:
        """Removes the last saves that a complete checkpoint of this step replaces."""

    def drop_other_parts(self, parts: Sequence[Shard], complete: int) -> None:
        """Removes what another number of ranks has saved, once enough steps of the present parts are there."""

    def pinned(self) -> Collection[int]:
        """The steps that are never deleted for their age."""
        return saves.pinned_steps(self.store.listing().objects)

    def pin_if_due(self, step: int, hours: float) -> None:
        """Pins a complete step, unless that was done within so many hours."""
        with contextlib.suppress(OSError):
            if saves.is_pin_due(self.store.listing().objects, hours, time.time()):
                self.store.put(f"step_{step:08d}.keep")


def name_of_part(part: Shard) -> str:
    """The name of its directory; empty for a whole model."""
    return "-".join(["shard", *map(str, part)]) if part else ""
