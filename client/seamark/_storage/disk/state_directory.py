"""The checkpoint directory interface that the checkpoint reader and writer use."""

# ruff: noqa: B027 - these methods are optional
from __future__ import annotations

import abc
import contextlib
import time
from collections.abc import Collection, Iterable, Iterator, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any, NamedTuple

from seamark._checkpoint_files.saving import SaveGuard
from seamark._checkpoint_files.streams import Streaming
from seamark._objects import saves
from seamark._objects.chunks import ChunkedFile, Piece
from seamark._objects.store import ObjectStore
from seamark._state.schema import Metadata, PackedState, Shard
from seamark._storage.memory.description import Description, is_complete
from seamark._storage.memory.retention import Version

if TYPE_CHECKING:
    from seamark._storage.memory.index import HasSnapshot


class SavedFile(NamedTuple):
    """One file of a regular or emergency checkpoint, with its size in bytes and its Unix modification time."""

    step: int
    is_snapshot: bool
    is_emergency: bool
    size: int
    at: float


class StateDirectory(abc.ABC):
    """One run's checkpoint directory, as this rank sees it. Any thread may call its methods.

    Attributes:
        store: reads and writes small auxiliary files in the directory.
        kept: the number of checkpoints to keep.
        streaming: can cancel a write.
        has_manifests: whether the directory is in object storage. There, the write that completes a checkpoint deletes
            the superseded ones, so the methods that drop something do nothing, except for `drop_after`.
    """

    path: str | Path
    has_manifests = False

    def __init__(self, store: ObjectStore, kept: int) -> None:
        self.store, self.kept, self.streaming = store, kept, Streaming()

    @abc.abstractmethod
    def lock(self, job: str, *, is_checked: bool, is_new: bool = False) -> None:
        """Marks the directory as in use by ``job``. One rank passes ``is_new``, once per job.

        Raises:
            WrongDirectory: ``is_checked`` is set and another running job holds the directory, or the object store can't
                be used.
        """

    @abc.abstractmethod
    def remove(self) -> None:
        """Deletes the directory and everything in it."""

    @abc.abstractmethod
    def parts(self) -> list[Shard]:
        """Returns the checkpoint parts known in this directory, including parts without any saved step."""

    @abc.abstractmethod
    def steps(self, part: Shard) -> set[int]:
        """Returns the steps for which ``part`` was written completely."""

    @abc.abstractmethod
    def snapshot_steps(self) -> set[int]:
        """Returns the steps that have files in snapshot format, complete or not: shares, or an emergency checkpoint."""

    @abc.abstractmethod
    def divided_steps(self) -> set[int]:
        """Returns the steps of the regular checkpoints for which each rank has written its share."""

    @abc.abstractmethod
    def snapshots(self, step: int) -> Sequence[HasSnapshot]:
        """Returns the files of ``step`` that are in snapshot format."""

    def snapshots_together(self, step: int) -> Sequence[HasSnapshot]:
        """Like `snapshots`, but collective, so that the ranks of a host can share their requests."""
        return self.snapshots(step)

    @abc.abstractmethod
    def files(self) -> Iterator[SavedFile]:
        """Yields all fully written files, including files of incomplete checkpoints."""

    @abc.abstractmethod
    def seconds_for(self, size: int) -> float:
        """Measures how many seconds it takes to write ``size`` bytes to the directory."""

    @abc.abstractmethod
    def verify(self, part: Shard, step: int) -> None:
        """Raises a CheckpointError if a part is missing, or known to be damaged."""

    @abc.abstractmethod
    def read(self, part: Shard, step: int) -> Any:
        """Loads a checkpoint part, or returns None if it is missing. Raises a CheckpointError if it is corrupt."""

    def map(self, part: Shard, step: int) -> tuple[Any, ChunkedFile | None]:
        """Loads a part like `read`, but lazily. If a file is also returned, only its fetched ranges hold valid data."""
        return self.read(part, step), None

    @abc.abstractmethod
    def read_metadata(self, part: Shard, step: int) -> Metadata | None:
        """The ``summaries.FIELDS`` of a part, whose tensors are neither read nor verified; None if it can't be read."""

    @abc.abstractmethod
    def write(
        self, part: Shard, step: int, state: PackedState, guard: SaveGuard | None, complete: int | None = None
    ) -> None:
        """Writes a checkpoint part atomically, unless ``guard`` rejects it, and removes old checkpoints."""

    @abc.abstractmethod
    def write_share(self, description: Description, pieces: Iterable[Piece], guard: SaveGuard | None) -> None:
        """Writes a rank's share of a regular checkpoint atomically, unless ``guard`` rejects it."""

    @abc.abstractmethod
    def drop_after(self, step: int) -> None:
        """Removes all checkpoints later than ``step``."""

    @property
    def of_anchors(self) -> str:
        """The location of the subfolder for the anchor."""
        return f"{self.path}/{saves.ANCHORS}"

    def drop_anchors(self) -> None:
        """Removes the anchor, ignoring errors."""
        with contextlib.suppress(OSError):
            self.store.delete_folder(saves.ANCHORS)

    def all_steps(self) -> set[int]:
        """Returns the steps that have a file in any format, complete or not."""
        return self.snapshot_steps().union(*map(self.steps, self.parts()))

    def complete_steps(self) -> set[int]:
        """The steps that manifests prove to have been saved completely."""
        return set()

    def begun_steps(self) -> set[int]:
        """Returns `divided_steps`, and on a file system also the steps of which only some shares exist."""
        return self.divided_steps()

    def share_download(self, step: int) -> None:
        """Has the next `read` of an unsharded checkpoint download it once for each host. Call it on all ranks."""

    def look_again(self) -> None:
        """Invalidates the cached directory listing."""

    def look_together(self) -> None:
        """Like `look_again`, but collective, so that one rank of each host makes the next listing for all."""

    def drop_superseded(self) -> None:
        """Removes what this rank's latest write supersedes in a bucket, unless that write has done so."""

    def add(self, part: Shard) -> None:
        """Creates the subdirectory for ``part``. If that fails, the first write reports the error."""

    def drop(self, part: Shard, step: int) -> None:
        """Removes one part of the checkpoint of ``step``."""

    def drop_snapshots(self, step: int) -> None:
        """Removes the emergency checkpoints that a complete checkpoint of ``step`` supersedes."""

    def drop_step(self, step: int) -> None:
        """Removes all files of ``step``, in any format."""

    def drop_unfinished(self, begins: Version, complete: int | None) -> None:
        """Removes the regular checkpoints that lack a share, except for the new one and the step ``complete``."""

    def drop_other_parts(self, parts: Sequence[Shard], complete: int) -> None:
        """Removes parts saved with a different world size, once the current parts have enough checkpoints."""

    def pinned(self) -> Collection[int]:
        """Returns the pinned steps, which are exempt from checkpoint rotation."""
        return saves.pinned_steps(self.store.listing().objects)

    def pin_if_due(self, step: int, hours: float) -> None:
        """Pins the complete checkpoint of ``step``, unless a step was pinned within the last ``hours`` hours."""
        with contextlib.suppress(OSError):
            if saves.is_pin_due(self.store.listing().objects, hours, time.time()):
                self.store.put(f"step_{step:08d}.keep")


def name_of_part(part: Shard) -> str:
    """Returns the name of a part's subdirectory, or an empty string for an unsharded state."""
    return "-".join(["shard", *map(str, part)]) if part else ""


def snapshot_of_step(directory: StateDirectory, step: int) -> list[HasSnapshot]:
    """Returns the files of a complete checkpoint of ``step`` in snapshot format, or an empty list if there is none."""
    files = [(file, file.description) for file in directory.snapshots(step) if file.description]
    for version in sorted({found.version for _, found in files}):
        if is_complete([found for _, found in files if found.version == version]):
            return [file for file, found in files if found.version == version]
    return []


def parts_of_step(directory: StateDirectory, step: int) -> list[Shard]:
    """Returns the parts of the checkpoint of ``step``, or an empty list if no single attempt wrote all of them."""
    parts = (part for part in directory.parts() if step in directory.steps(part))
    saved = {part: found for part in parts if (found := directory.read_metadata(part, step)) is not None}
    origins = {part: (found.get("attempt"), found.get("parts") or [()]) for part, found in saved.items()}
    complete = (origin[1] for origin in origins.values() if all(origins.get(part) == origin for part in origin[1]))
    return list(dict.fromkeys(next(complete, [])))
