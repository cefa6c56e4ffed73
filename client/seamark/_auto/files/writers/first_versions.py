"""Keeps the content that a small file had when a step first reopened it, which no earlier snapshot can have."""

from __future__ import annotations

import base64
import contextlib
import os
from pathlib import Path
from typing import NamedTuple

from seamark._auto.record.events import Event, Note, RunRecord, only

FIRST_VERSION = "first version of "
"""Begins the name of the `Note` with a file's time and content."""
MOST_FILES, LARGEST = 16, 16 << 10


class FirstVersion(NamedTuple):
    """The content of a file, and when it was written."""

    changed_at: float
    content: bytes


class FirstVersions:
    """The first versions in the run's record.

    Attributes:
        earlier: those that the earlier attempts have kept, by path.
    """

    def __init__(self, record: RunRecord, events: list[Event]) -> None:
        self._record = record
        self.earlier: dict[str, FirstVersion] = {}
        for note in only(Note, events):
            if note.name.startswith(FIRST_VERSION):
                changed_at, text = note.value
                path = record.absolute(note.name.removeprefix(FIRST_VERSION))
                self.earlier[path] = FirstVersion(changed_at, base64.b64decode(text))
        self._kept = set(self.earlier)

    def keep(self, path: str) -> None:
        """Adds the present version of a file to the record, unless that has one."""
        with contextlib.suppress(OSError):
            if path not in self._kept and len(self._kept) < MOST_FILES and os.path.getsize(path) <= LARGEST:
                self._kept.add(path)
                text = base64.b64encode(Path(path).read_bytes()).decode()
                self._record.add(Note(FIRST_VERSION + self._record.portable(path), (os.path.getmtime(path), text)))
