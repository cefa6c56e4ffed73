"""Takes back the rotations of a log whose older parts are ``NAME.1``, ``NAME.2`` and so on, the newest first."""

from __future__ import annotations

import contextlib
import glob
import os
import socket
from collections.abc import Callable, Iterable

from seamark._auto.files.aside import fill_from
from seamark._auto.record.events import RunRecord
from seamark._auto.record.names import DIRECTORY, checksum


def log_of(path: str) -> str:
    """Returns the log of which ``path`` would be a numbered copy, or an empty string."""
    log, _, number = path.rpartition(".")
    return log if number.isdecimal() else ""


class LogCopies:
    """The rotated parts of this process's logs.

    The part that was open at the latest snapshot also gets a hard link, because further rotations may delete it.
    """

    def __init__(self, record: RunRecord) -> None:
        self._record = record
        self._rotated: set[str] = set()
        """The logs that were rotated since the latest snapshot."""

    def at_snapshot(self) -> None:
        """Notes that a resume needs the parts that are open now."""
        self._rotated.clear()

    def before_rotation(self, log: str) -> None:
        """Notes that the script is about to rename ``log`` to a numbered copy."""
        if log not in self._rotated:
            self._rotated.add(log)
            self.drop_links([log])
            with contextlib.suppress(OSError):
                os.link(log, self._link_of(log))

    def rotate_back(self, log: str, size: int, has_lines: Callable[[str], bool]) -> None:
        """Gives an empty ``log``, which may be open, its ``size`` bytes again. Call it when its copies are cut.

        Args:
            has_lines: whether a file begins with those bytes.
        """
        copies = _copies_of(log)
        if not copies:
            if has_lines(self._link_of(log)):
                fill_from(log, self._link_of(log), size)
            return
        first, *others = copies
        if os.path.getsize(copies[first]) == size and has_lines(copies[first]):
            fill_from(log, copies[first])
            os.unlink(copies[first])
            for number in others:
                os.rename(copies[number], f"{log}.{number - first}")

    def drop_links(self, logs: Iterable[str]) -> None:
        """Removes the hard links of these logs."""
        for log in logs:
            with contextlib.suppress(OSError):
                os.unlink(self._link_of(log))

    def _link_of(self, log: str) -> str:
        record = self._record
        # A run in a bucket has no directory on this host.
        folder = next(iter(record.local_places), record.absolute("."))
        return f"{folder}/{DIRECTORY}.rotated-{checksum((socket.gethostname(), record.portable(log))):08x}"


def _copies_of(log: str) -> dict[int, str]:
    """Returns the numbered copies of a log by their numbers, in ascending order."""
    found = (path for path in glob.glob(f"{glob.escape(log)}.*") if log_of(path) == log)
    return dict(sorted((int(path.removeprefix(f"{log}.")), path) for path in found))
