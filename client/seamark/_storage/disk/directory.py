"""The parts of saved states as files: checkpoints of `seamark.checkpoints`, in a directory for each part."""

from __future__ import annotations

import contextlib
import shutil
from pathlib import Path
from typing import Any

import torch

from seamark._state.schema import Metadata, PackedState, Shard, metadata
from seamark.checkpointing.files import make_directory, names_in, path_of, steps
from seamark.checkpointing.job_lock import lock_directory
from seamark.checkpointing.reading import examine, load
from seamark.checkpointing.saving import SaveGuard, remove, save_behind

KEPT = 3
"""Saved steps of each part. A part may be saved one step later than another one, while the next save has begun."""


class Directory:
    """That of one training, as this rank sees it. No method needs another rank, and any thread may call one."""

    def __init__(self, path: str) -> None:
        self._name, self.path = path, Path(path)

    def lock(self, job: str, *, is_checked: bool) -> None:
        """Marks it as used by a job. If it is checked, raises `WrongDirectory` while another job does so."""
        lock_directory(self._name, job, is_checked=is_checked)

    def remove(self) -> None:
        """Removes it with all that is in it."""
        shutil.rmtree(self.path, ignore_errors=True)

    def of(self, part: Shard) -> Path:
        """Where the checkpoints of a part are."""
        return self.path / "-".join(["shard", *map(str, part)]) if part else self.path

    def parts(self) -> list[Shard]:
        """Those that have a place here, with or without steps."""
        names = (found.name.split("-")[1:] for found in self.path.glob("shard-*"))
        return [(), *(tuple(map(int, numbers)) for numbers in names if all(map(str.isdecimal, numbers)))]

    def add(self, part: Shard) -> None:
        """Makes the place for a part. If that fails, the first write reports it."""
        with contextlib.suppress(OSError):
            make_directory(self.of(part))

    def steps(self, part: Shard) -> set[int]:
        """Those that were written to their end."""
        names = names_in(self.of(part))
        return steps(names, ".pt") & steps(names, ".done")

    def verify(self, part: Shard, step: int) -> None:
        """Raises a CheckpointError if a part is missing or damaged."""
        examine(path_of(self.of(part), step))

    def read(self, part: Shard, step: int) -> Any:
        """A saved part; None if there is none. Raises a CheckpointError if it is damaged."""
        path = path_of(self.of(part), step)
        return load(examine(path)) if path.exists() else None

    def read_metadata(self, part: Shard, step: int) -> Metadata | None:
        """That of a part, whose tensors are neither read nor verified; None if it can't be read."""
        try:
            return metadata(torch.load(path_of(self.of(part), step), map_location="cpu", mmap=True, weights_only=True))
        except Exception:  # torch has many errors for a damaged file
            return None

    def write(self, part: Shard, step: int, state: PackedState, guard: SaveGuard | None) -> None:
        """Writes a part whole or not at all, and keeps the newest `KEPT`. ``guard`` may refuse it at the end."""
        save_behind(guard, self.of(part), step, state, KEPT)

    def drop(self, part: Shard, step: int) -> None:
        """Removes a part."""
        remove(self.of(part), step)
