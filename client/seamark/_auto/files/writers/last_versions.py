"""Finds another writer of a file that the run changes in place.

The run stores each file's version after its own writes. A later version is another writer's. An earlier one is the
run's, as a checkpoint has restored it.
"""

from __future__ import annotations

import contextlib
import io
import os
import struct
import weakref
import zlib
from collections import Counter
from collections.abc import Buffer, Iterator, Mapping
from typing import Any, NamedTuple

from seamark._auto.files.appends import Appends
from seamark._auto.record.events import Event, Note, RunRecord, only
from seamark._auto.record.names import checksum

OTHER_WRITER = "another writer of "
"""Begins the name of the `Note` about a file that was found with a content that the run has not left."""
END_BYTES = 4_096
PACKED = struct.Struct("<qqII")
"""A `WrittenVersion`, and a checksum of the host and the job that have stored it."""


class WrittenVersion(NamedTuple):
    """The time of a file in nanoseconds, its size, and a checksum of its end, which is 0 for a database."""

    changed_at: int = 0
    size: int = -1
    end: int = 0

    def is_later_than(self, last: WrittenVersion) -> bool:
        """Whether the file was written after it had the version ``last``. A copy only has a later time."""
        is_copy = bool(self.end) and (self.size, self.end) == (last.size, last.end)
        return self.changed_at > last.changed_at and not is_copy


BEING_WRITTEN = WrittenVersion(2**63 - 1)
"""Stands for any version, while the run writes a file."""


class LastVersions:
    """The versions in which the attempts of a run have left the files that they change in place."""

    def __init__(self, record: RunRecord, earlier: list[Event]) -> None:
        self._record = record
        self._appends = Appends(record)
        self._notes = {note.name for note in only(Note, earlier) if note.name.startswith(OTHER_WRITER)}
        self._last: dict[str, WrittenVersion] = {}
        self._databases: set[str] = set()
        self._blocks = Counter[str]()
        """The number of `writing` blocks that threads are in, for each path."""
        self._host = checksum(record.host)
        self._pid = os.getpid()

    def check_earlier(self, is_database: Mapping[str, bool]) -> None:
        """Notes which of these paths another writer has changed since the last attempt."""
        self._databases.update(filter(is_database.get, is_database))
        # The table is read after the files, because another rank may be writing both.
        found = {path: self._version(path) for path in is_database}
        for path, version in found.items():
            last = max(self._appends.of(_name_of(path)), key=lambda each: each.noted_at, default=None)
            if last is None or len(last.head) != PACKED.size:
                continue
            *fields, host = PACKED.unpack(last.head)
            # A bucket has only a checkpoint's copy of the table, which lacks the later writes.
            is_complete = self._record.local_places or host == self._host
            if is_complete and version.is_later_than(WrittenVersion(*fields)):
                self._note_other_writer(path)

    def has_other_writer(self, path: str) -> bool:
        """Whether any attempt has found a version of a file that the run has not left."""
        return self._note_name(path) in self._notes

    def add_database(self, path: str) -> None:
        """Notes that a file must not be opened, because closing it would release the locks of its connections."""
        self._databases.add(path)

    def before_write(self, path: str) -> None:
        """Notes if another writer has changed a file since this process has written it, and calls `lose_track`."""
        last = self._last.get(path, BEING_WRITTEN)
        if last is not BEING_WRITTEN and self._version(path).is_later_than(last):
            self._note_other_writer(path)
        self.lose_track(path)

    def lose_track(self, path: str) -> None:
        """Counts any change of a file as the run's, until `after_write`."""
        self._store(path, BEING_WRITTEN)

    def await_write(self, path: str) -> None:
        """Counts any change of a file as the run's, until the end of the next `writing` block."""
        if self._last.get(path) is not BEING_WRITTEN:
            self.lose_track(path)
            self._last.pop(path, None)

    def after_write(self, path: str) -> None:
        """Stores the version that the run has left."""
        self._store(path, self._version(path))

    @contextlib.contextmanager
    def writing(self, path: str) -> Iterator[None]:
        """Counts the changes of a file in this block as the run's."""
        if self._last.get(path) is BEING_WRITTEN and not self._blocks[path]:
            # Other code of the run may write at any time.
            yield
            return
        self.before_write(path)
        self._blocks[path] += 1
        try:
            yield
        finally:
            self._blocks[path] -= 1
            if not self._blocks[path]:
                self.after_write(path)

    def follow(self, path: str, file: Any) -> None:
        """Stores the version after each write to a file that the script has just opened."""
        buffer = getattr(file, "buffer", file)
        raw = getattr(buffer, "raw", buffer)
        if not isinstance(raw, io.FileIO) or "write" in vars(raw):
            return
        # A strong reference would be a cycle, which keeps the file open after the script has dropped it.
        weak = weakref.ref(raw)
        descriptor = raw.fileno()

        def write(data: Buffer) -> int:
            self.lose_track(path)
            count = io.FileIO.write(file, data) if (file := weak()) else os.write(descriptor, data)
            self.after_write(path)
            return count

        def truncate(size: int | None = None) -> int:
            file = weak()
            assert file is not None
            self.lose_track(path)
            size = io.FileIO.truncate(file, size)
            self.after_write(path)
            return size

        vars(raw).update(write=write, truncate=truncate)
        self.after_write(path)

    def _store(self, path: str, version: WrittenVersion) -> None:
        if os.getpid() == self._pid:
            self._last[path] = version
            with contextlib.suppress(OSError):
                self._appends.store_value(_name_of(path), PACKED.pack(*version, self._host))

    def _version(self, path: str) -> WrittenVersion:
        with contextlib.suppress(OSError):
            if path in self._databases:
                return WrittenVersion(changed_at(path), os.path.getsize(path))
            with io.FileIO(path) as file:
                status = os.fstat(file.fileno())
                end = os.pread(file.fileno(), END_BYTES, max(status.st_size - END_BYTES, 0))
                return WrittenVersion(status.st_mtime_ns, status.st_size, zlib.crc32(end))
        return WrittenVersion()

    def _note_name(self, path: str) -> str:
        return OTHER_WRITER + self._record.portable(path)

    def _note_other_writer(self, path: str) -> None:
        if (name := self._note_name(path)) not in self._notes:
            self._notes.add(name)
            self._record.add(Note(name))


def changed_at(path: str) -> int:
    """Returns the time of a file in nanoseconds, or that of a database's write-ahead log; 0 if it is missing."""
    latest = 0
    with contextlib.suppress(OSError):
        latest = os.stat(path).st_mtime_ns
        log = os.stat(f"{path}-wal")
        # A reader creates an empty log.
        latest = max(latest, log.st_mtime_ns if log.st_size else 0)
    return latest


def _name_of(path: str) -> str:
    """Returns a name for a file's versions that no log can have."""
    return f"{path}/version"
