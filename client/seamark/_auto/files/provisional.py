"""Keeps the files that the steps of a provisional resume change, so that a wrong resume leaves none of its own.

The ranks of a host share one folder, which outlasts their processes. So any rank can take back the files of all, and
also those of an earlier resume from the same state that was killed before its verdict. The folder's journal has a JSON
line for each file: its path, and the name of its kept version, or null if it is new. A path's first line counts.
"""

from __future__ import annotations

import contextlib
import fcntl
import json
import os
import shutil
import socket
from collections.abc import Callable, Iterable
from pathlib import Path

from seamark._auto.files import spelling
from seamark._auto.files.log_copies import parsed
from seamark._auto.record.events import RunRecord
from seamark._auto.record.names import DIRECTORY, checksum
from seamark._base import files

JOURNAL = "journal"


class ProvisionalFiles:
    """The versions that the script's files had before the repeated steps changed them.

    Logs and their rotated copies are left alone, because each resume cuts them. If the disk has no room for a version,
    the file stays changed.

    Args:
        is_log: whether a path is a log.

    Attributes:
        after_take_back: is called at the end of `take_back`.
    """

    def __init__(self, record: RunRecord, is_log: Callable[[str], bool]) -> None:
        self._record = record
        self._is_log = is_log
        self.after_take_back: Callable[[], object] = bool
        self._folder: Path | None = None
        """Where the versions are kept; None unless a resume is provisional."""
        self._known: set[str] = set()
        """The paths that this process has added to the journal."""
        self._created: set[str] = set()
        """The paths from `before_creation`."""

    @property
    def is_on(self) -> bool:
        """Whether a resume is provisional."""
        return self._folder is not None

    def begin(self, loop: int, taken_at: float | None) -> None:
        """Notes that the training ``loop`` continues from the state that was ``taken_at`` this time.

        Without a time, no fall can follow, and no versions are kept.
        """
        record = self._record
        # A run in a bucket has no directory on this host, and may share the working directory with other runs.
        parent = Path(next(iter(record.local_places), record.absolute(".")))
        owner = checksum((socket.gethostname(), record.places[:1], loop))
        prefix = f"{DIRECTORY}.provisional-{owner:08x}-"
        if taken_at is not None:
            self._folder = parent / f"{prefix}{checksum(taken_at):08x}"
        for folder in parent.glob(f"{prefix}*"):
            if folder != self._folder:
                shutil.rmtree(folder, ignore_errors=True)

    def before_write(self, path: str) -> None:
        """Notes that the script is about to create ``path``, or to write it in place."""
        if self._folder is None or path in self._known or self._is_log(parsed(path).log):
            return
        if os.path.lexists(path):
            self._keep(path, may_link=False)
        else:
            self._note(path, None)

    def before_creation(self, path: str) -> None:
        """Notes that a library may create ``path``, as ``tempfile`` does. It counts once the script takes it away."""
        if self._folder is not None and not os.path.lexists(path):
            self._created.add(spelling.spelled(path))

    def before_leaving(self, path: str) -> None:
        """Notes that the script is about to remove, rename or replace ``path``, which may be a directory."""
        if self._folder is None or self._is_log(parsed(path).log):
            return
        self._keep(path, may_link=True)
        if not os.path.islink(path):
            for each in files.below(path):
                self._keep(each, may_link=True)

    def _keep(self, path: str, *, may_link: bool) -> None:
        assert self._folder is not None
        if path in self._known or self._is_log(path) or os.path.islink(path) or not os.path.isfile(path):
            return
        if path in self._created:
            self._note(path, None)
            return
        kept = self._folder / os.urandom(8).hex()
        with contextlib.suppress(OSError):
            self._folder.mkdir(exist_ok=True)
            files.link_or_copy(path, kept, may_link=may_link)
            self._note(path, kept.name)

    def _note(self, path: str, version: str | None) -> None:
        assert self._folder is not None
        self._known.add(path)
        line = json.dumps([self._record.portable(path), version])
        with contextlib.suppress(OSError):
            self._folder.mkdir(exist_ok=True)
            with open(self._folder / JOURNAL, "a") as journal:
                journal.write(f"{line}\n")

    def take_back(self) -> None:
        """Removes the files that the repeated steps have created, and gives the others their versions back."""
        if (folder := self._folder) is None:
            return
        with contextlib.suppress(OSError), open(folder / JOURNAL, "r+") as journal:
            # Some network file systems have no locks.
            with contextlib.suppress(OSError):
                fcntl.flock(journal, fcntl.LOCK_EX)
            self._put_back(folder, self._versions_in(journal))
            journal.truncate(0)
        self.end()
        self.after_take_back()

    def _versions_in(self, lines: Iterable[str]) -> dict[str, str | None]:
        versions: dict[str, str | None] = {}
        for line in lines:
            # A full disk may have cut a line off.
            with contextlib.suppress(ValueError):
                path, version = json.loads(line)
                versions.setdefault(self._record.absolute(path), version)
        return versions

    def _put_back(self, folder: Path, versions: dict[str, str | None]) -> None:
        new = [path for path, version in versions.items() if version is None]
        for path in sorted(new, reverse=True):
            with contextlib.suppress(OSError):
                # A folder that is not empty has files of others.
                (os.rmdir if os.path.isdir(path) and not os.path.islink(path) else os.unlink)(path)
        for path, version in versions.items():
            with contextlib.suppress(OSError):
                if version:
                    os.makedirs(os.path.dirname(path), exist_ok=True)
                    shutil.move(folder / version, path)

    def end(self) -> None:
        """Drops the versions, and keeps no further ones."""
        if self._folder:
            shutil.rmtree(self._folder, ignore_errors=True)
        self._folder = None
        self._known = set()
        self._created = set()
