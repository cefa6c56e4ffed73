"""Finds the checkpoints that have the shares of all ranks. This module does not import torch."""

from __future__ import annotations

from pathlib import Path

from seamark._storage.disk import snapshot_files
from seamark._storage.memory.description import is_complete


def steps_with_all_shares(directory: str) -> set[int]:
    """Returns the steps of such checkpoints in an ordinary directory. It reads no tensor."""
    return {step for folder, step in snapshot_files.folders_in(Path(directory)).items() if _has_all_shares(folder)}


def _has_all_shares(folder: Path) -> bool:
    descriptions = map(snapshot_files.description_in, snapshot_files.files_in(folder))
    return is_complete([*filter(None, descriptions)])
