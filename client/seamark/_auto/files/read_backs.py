"""Finds a step that reads a file of the run, and would get what a later step of an earlier attempt has written.

A resume abandons the steps that were made after its snapshot. A file whose time lies in such a period has their
content until the run writes it again. A restored file has its first time, so this also holds on a new machine.
"""

from __future__ import annotations

import contextlib
import io
import math
import os
import time
import zipfile
import zlib
from collections.abc import Callable
from typing import TYPE_CHECKING

from seamark._auto.files.aside import Aside
from seamark._auto.files.journal import Journal
from seamark._auto.phases import ScriptPosition
from seamark._auto.record.events import RunRecord
from seamark._auto.record.names import checksum
from seamark._base.shown_paths import shown_path

if TYPE_CHECKING:
    from seamark._state.schema import Metadata

MOST_FILES, MOST_PERIODS = 64, 16
CLOCK_LAG = 0.05
"""The seconds by which the time of a file may be earlier than its write."""
LARGEST_READ = 4 << 20
UNSEEN = 0, None


class ReadBacks:
    """Judges what this process's steps read of the run's files.

    Attributes:
        refuse: a weak reference to ``Descent.refuse_read`` of the present loop, if that is protected.
        last_write_at: a time after which no earlier attempt has written.
    """

    def __init__(self, record: RunRecord, journal: Journal, position: ScriptPosition, aside: Aside) -> None:
        self._record = record
        self._journal = journal
        self._position = position
        self._aside = aside
        self._pid = os.getpid()
        self.refuse: Callable[[], Callable[[str, Callable[[], bool]], None] | None] = lambda: None
        self.last_write_at = time.time() - CLOCK_LAG
        self._abandoned: list[tuple[float, float]] = []
        self._at_resume: dict[str, int] = {}
        """The checksums that the restored snapshot has."""
        self._read: dict[str, tuple[int, int | None]] = {}
        """The time and the checksum at the last snapshot of each file that steps have written and read."""

    def resume(self, saved: Metadata) -> None:
        """Notes that the steps after the snapshot ``saved`` are abandoned."""
        period = saved.get("taken_at", math.inf), self.last_write_at
        self._abandoned = [*saved.get("abandoned_periods", ()), period]
        self._at_resume = {self._record.absolute(path): each for path, each in saved.get("read_files", {}).items()}
        self._read = dict.fromkeys(self._at_resume, UNSEEN)

    def start_over(self) -> None:
        """Notes that all steps that the present loop has made before are abandoned."""
        self._abandoned = [(0.0, self.last_write_at)]

    def at_snapshot(self) -> Metadata:
        """Returns the abandoned periods, and the checksums of the files that steps have written and read."""
        found: Metadata = {}
        if self._abandoned:
            found["abandoned_periods"] = self._abandoned[-MOST_PERIODS:]
        for path in list(self._read):
            if (known := self._renew_checksum(path)) is not None:
                found.setdefault("read_files", {})[self._record.portable(path)] = known
        return found

    def _renew_checksum(self, path: str) -> int | None:
        try:
            changed_at = os.stat(path).st_mtime_ns
        except OSError:
            del self._read[path]
            return None
        if self._read[path][0] != changed_at:
            self._read[path] = changed_at, None if self._is_later(path) else _checksum(path)
        return self._read[path][1]

    def before_read(self, path: str, *, is_written_by_loop: bool) -> None:
        """Ends the attempt if a step is about to read a later step's content.

        Args:
            is_written_by_loop: whether the present loop has written the file in this process.
        """
        if len(self._read) < MOST_FILES and (is_written_by_loop or self._is_of_earlier_steps(path)):
            self._read.setdefault(path, UNSEEN)
        if self._is_later(path) and (refuse := self.refuse()):
            cause = f"a step reads {shown_path(path)}, which later steps had already changed"
            if os.getpid() != self._pid:
                # A loader's worker can't end the job. An exception in a repeated step leads to a lower rung too.
                raise RuntimeError(cause)
            refuse(cause, lambda: self._set_aside(path))

    def refuse_resume(self, cause: str) -> None:
        """Ends the attempt, because a file is wrong in a way that moving it aside would not mend."""
        if refuse := self.refuse():
            refuse(cause, lambda: False)

    def _is_of_earlier_steps(self, path: str) -> bool:
        return self._journal.is_changed_after(path, self._position.stage - 1) and not self._journal.is_log(path)

    def _is_later(self, path: str) -> bool:
        if not (self._abandoned and self._is_of_earlier_steps(path)):
            return False
        try:
            status = os.stat(path)
        except OSError:
            return False
        # An empty file is the script's sign that it has failed before.
        if not status.st_size or not any(start < status.st_mtime < end for start, end in self._abandoned):
            return False
        # Later steps may have written the same content, or the file is a copy with a new time.
        return path not in self._at_resume or self._at_resume[path] != _checksum(path)

    def _set_aside(self, path: str) -> bool:
        """Moves a file away, if a replay then finds it as the first pass did. Returns whether it has."""
        first = self._journal.first.get(path)
        stage = self._position.stage
        # The code before the loop writes its version again only if the file is missing.
        if first and (first.stage == stage - 1 or (first.stage == stage and first.is_new)):
            with contextlib.suppress(OSError):
                self._aside.remove(path)
                return True
        return False


def _checksum(path: str) -> int | None:
    """Returns a checksum of a file's content; None if that would take long.

    A zip archive, which ``torch.save`` writes, lists the checksums of its members.
    """
    with contextlib.suppress(OSError, zipfile.BadZipFile):
        if os.path.isfile(path):
            with io.FileIO(path) as file:
                if os.path.getsize(path) <= LARGEST_READ:
                    return zlib.crc32(file.readall())
                members = zipfile.ZipFile(file).infolist()
                return checksum([(each.filename, each.CRC) for each in members])
    return None
