"""Reads the few fields that describe a checkpoint part, without torch, whose import takes seconds."""

from __future__ import annotations

import pickle
import zipfile
from pathlib import Path
from typing import Any

from seamark._state.schema import KEYS, Metadata, metadata

FIELDS = ("attempt", "parts", "recorded_loss")
PLAIN_PACKAGES = ("torch", "collections", "builtins", "__builtin__", "_codecs")
"""The packages of all objects that ``torch.load`` accepts with ``weights_only``."""


def summary_of(state: dict[str, Any]) -> Metadata:
    """Returns the `FIELDS` of a packed state."""
    return metadata({KEYS[field]: state[KEYS[field]] for field in FIELDS if KEYS[field] in state})


def summary_in_file(path: Path) -> Metadata:
    """Returns the `FIELDS` of the packed state in a file of ``torch.save``. Raises an exception if it is damaged."""
    with zipfile.ZipFile(path) as archive:
        (entry,) = (each for each in archive.infolist() if each.filename.partition("/")[2] == "data.pkl")
        # Checkpoints are saved without the zip format's checksums, which zipfile would find wrong.
        del entry.CRC
        with archive.open(entry) as file:
            return summary_of(_PlainUnpickler(file).load())


class _Unread(dict[Any, Any]):
    """Stands for a tensor or the like. An ``OrderedDict`` keeps its items."""

    def __init__(self, *_: object) -> None:
        super().__init__()


class _PlainUnpickler(pickle.Unpickler):
    """Reads plain data. It imports nothing, and calls nothing that the file names."""

    def find_class(self, module: str, name: str) -> type:
        if module.partition(".")[0] not in PLAIN_PACKAGES:
            raise pickle.UnpicklingError(f"{module}.{name} is not a part of a packed state")
        return _Unread

    def persistent_load(self, _: object) -> None:
        return None
