"""Shows that no other job writes a file which the run has created, and which its steps reopen.

After each write, the file's size and a checksum of its end are stored. Any other content is another writer's.
"""

from __future__ import annotations

import contextlib
import io
import os
import struct
import weakref
import zlib
from collections.abc import Buffer
from typing import Any

from seamark._auto.files.appends import Appends
from seamark._auto.record.events import Event, Note, RunRecord, only

OTHER_WRITER = "another writer of "
"""Begins the name of the `Note` about a file that was found with a content that the run has not left."""
END_BYTES = 4_096
VERSION = struct.Struct("<qI")


class LastVersions:
    """The versions in which the attempts of a run have left its reopened files."""

    def __init__(self, record: RunRecord, earlier: list[Event]) -> None:
        self._record = record
        self._appends = Appends(record)
        self._notes = {note.name for note in only(Note, earlier) if note.name.startswith(OTHER_WRITER)}
        self._last: dict[str, bytes] = {}

    def has_only_own_writes(self, path: str) -> bool:
        """Whether no attempt has seen another writer, and the file is gone or as one of them has left it."""
        versions = {each.head for each in self._appends.of(_name_of(path))}
        if not versions or self._note_name(path) in self._notes:
            return False
        if os.path.lexists(path) and _version(path) not in versions:
            self._note_other_writer(path)
            return False
        return True

    def before_open(self, path: str) -> None:
        """Notes if another writer has changed a file since this process has written it."""
        if path in self._last and os.path.lexists(path) and _version(path) != self._last[path]:
            self._note_other_writer(path)

    def note_restored(self, path: str) -> None:
        """Stores the version that a resume has given to a file. A fall may go back to it, so it has its own slot."""
        self._store(path)
        self._appends.end_range(_name_of(path))

    def follow(self, path: str, file: Any) -> None:
        """Stores the version after each write to a file that the script has just opened."""
        buffer = getattr(file, "buffer", file)
        raw = getattr(buffer, "raw", buffer)
        if not isinstance(raw, io.FileIO) or "write" in vars(raw):
            return
        # A strong reference would be a cycle, which keeps the file open after the script has dropped it.
        weak = weakref.ref(raw)
        descriptor = raw.fileno()
        pid = os.getpid()

        def write(data: Buffer) -> int:
            count = io.FileIO.write(file, data) if (file := weak()) else os.write(descriptor, data)
            if os.getpid() == pid:
                self._store(path)
            return count

        vars(raw)["write"] = write
        self._store(path)

    def _store(self, path: str) -> None:
        self._last[path] = _version(path)
        with contextlib.suppress(OSError):
            self._appends.store_value(_name_of(path), self._last[path])

    def _note_name(self, path: str) -> str:
        return OTHER_WRITER + self._record.portable(path)

    def _note_other_writer(self, path: str) -> None:
        if (name := self._note_name(path)) not in self._notes:
            self._notes.add(name)
            self._record.add(Note(name))


def _name_of(path: str) -> str:
    """Returns a name for a file's versions that no log can have."""
    return f"{path}/version"


def _version(path: str) -> bytes:
    with contextlib.suppress(OSError), io.FileIO(path) as file:
        size = os.fstat(file.fileno()).st_size
        return VERSION.pack(size, zlib.crc32(os.pread(file.fileno(), END_BYTES, max(size - END_BYTES, 0))))
    return VERSION.pack(-1, 0)
