"""Finds the checkpoints under a path or URL, without any ranks and without torch. It is read-only."""

from __future__ import annotations

import os
import re
from collections.abc import Iterator
from typing import NamedTuple

from seamark._base.urls import is_url
from seamark._objects.archive import CHUNKS
from seamark._objects.locations import any_store
from seamark._state.schema import KEYS, Metadata, metadata
from seamark._storage.disk.object_directory import open_directory
from seamark._storage.disk.state_directory import StateDirectory, parts_of_step, snapshot_of_step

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
    return metadata(first.small_entry(KEYS["recorded_loss"]))
