"""Intercepts the writes to an open log, and records their ranges in `Appends`."""

from __future__ import annotations

import contextlib
import io
import os
import weakref
from collections.abc import Buffer, Callable
from typing import Any

from seamark._auto.files.appends import Appends
from seamark._auto.files.children import ForkedLogs, LentLogs
from seamark._auto.files.journal import Journal
from seamark._auto.record.events import Marked, RunRecord


class LogWrites:
    """Follows the writes of this process and of its children.

    Args:
        note_line: is given a file, its size and a line before this process appends that. Returns the file's new size.
        note_lent: is told each log that a subprocess gets.
    """

    def __init__(
        self,
        record: RunRecord,
        journal: Journal,
        appends: Appends,
        note_line: Callable[[str, int, bytes], int],
        note_lent: Callable[[str], None],
    ) -> None:
        self._record = record
        self._appends = appends
        self._note_line = note_line
        self._followed: weakref.WeakSet[Any] = weakref.WeakSet()
        self.forked = ForkedLogs()
        self.lent = LentLogs(appends, note_lent)
        self.unrecorded = set(journal.marks["unrecorded"])
        self.contended = {path for path, ranks in journal.writers.items() if len(ranks) > 1}
        """The files that another rank may cut while this one writes."""
        self.headers: dict[str, bytes] = {}
        """The header that each table has already. It is dropped if the next write begins with it."""

    def follows(self, file: Any) -> bool:
        """Whether the writes to an open file are recorded."""
        return _raw(file) in self._followed

    def follow(self, path: str, file: Any, *, is_of_fork: bool = False) -> bool:
        """Records the writes to an open file, unless it is binary and no log so far. Returns whether it does."""
        raw = _raw(file)
        is_text = isinstance(file, io.TextIOBase)
        appends = "a" in file.mode
        if not (appends or is_text or path.endswith(".csv")):
            return False
        if raw in self._followed:
            return True
        self._followed.add(raw)
        descriptor = raw.fileno()
        pid = None if is_of_fork else os.getpid()
        # A strong reference would be a cycle, which keeps the file open after the script has dropped it.
        weak = weakref.ref(raw)

        def write_through(data: bytes) -> int:
            return io.FileIO.write(file, data) if (file := weak()) else os.write(descriptor, data)

        def write_and_record(data: bytes) -> int:
            size = None
            with contextlib.suppress(OSError):
                self.lent.claim(path)
                size = os.fstat(descriptor).st_size
                if os.getpid() != pid:
                    if is_text and b"\n" in data:
                        self.forked.add(path)
                elif not appends:
                    self.check_sole_writer(path, size)
                elif not is_text or b"\n" in data:
                    size = self._note_line(path, size, data)
                self._appends.before_write(path, size, data)
            count = write_through(data)
            with contextlib.suppress(OSError):
                self.lent.go_on(path)
                offset = os.lseek(descriptor, 0, os.SEEK_CUR) - count
                if size is not None and (offset, count) != (size, len(data)):
                    self._appends.correct_write(path, offset, data[:count])
                    if not appends:
                        self.mark_unrecorded(path)
            return count

        def write(given: Buffer) -> int:
            data = memoryview(given).tobytes()
            if (header := self.headers.pop(path, b"")) and data.startswith(header):
                return len(header)
            is_fork = os.getpid() != pid
            if not data or (not appends and (is_fork or path in self.unrecorded)):
                return write_through(data)
            if is_fork or path not in self.contended:
                return write_and_record(data)
            with self._appends.locked():
                # Another rank's cut may have moved the last range.
                self._appends.end_range(path)
                return write_and_record(data)

        raw.write = write
        if appends and is_text and not is_of_fork:
            self.lent.watch(path, raw)
        return True

    def check_sole_writer(self, path: str, size: int) -> None:
        """Notes if a file that is open with "w", and has ``size`` bytes, has got some in another way."""
        if self._appends.end_of(path) not in (None, size):
            self.mark_unrecorded(path)

    def mark_unrecorded(self, path: str) -> None:
        """Records that the ranges of a log are not all of its lines."""
        if path not in self.unrecorded:
            self.unrecorded.add(path)
            self._record.add(Marked(self._record.portable(path), "unrecorded"))


def _raw(file: Any) -> Any:
    buffer = getattr(file, "buffer", file)
    return getattr(buffer, "raw", buffer)
