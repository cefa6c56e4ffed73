"""Keeps the files that the steps of a provisional resume change, so that a wrong resume leaves none of its own."""

from __future__ import annotations

import contextlib
import os
import shutil
from collections.abc import Callable
from pathlib import Path

from seamark._auto.record.events import RunRecord
from seamark._auto.record.names import DIRECTORY
from seamark._base import files


class ProvisionalFiles:
    """The versions that the script's files had before this rank's repeated steps changed them.

    Logs are left alone, because each resume cuts them. If the disk has no room for a version, the file stays changed.

    Args:
        is_log: whether a path is a log.
    """

    def __init__(self, record: RunRecord, is_log: Callable[[str], bool]) -> None:
        self._record = record
        self._is_log = is_log
        self._folder: Path | None = None
        """Where the versions are kept; None unless a resume is provisional."""
        self._kept: dict[str, Path] = {}
        self._new: set[str] = set()

    def begin(self) -> None:
        """Starts keeping versions. Call it when the state is restored."""
        record = self._record
        # A run in a bucket has no directory on this host.
        parent = next(iter(record.local_places), record.absolute("."))
        self._folder = Path(parent, f"{DIRECTORY}.provisional-{record.rank}")
        shutil.rmtree(self._folder, ignore_errors=True)

    def before_write(self, path: str) -> None:
        """Notes that the script is about to create ``path``, or to write it in place."""
        if self._folder is None or path in self._new:
            return
        if os.path.lexists(path):
            self._keep(path, may_link=False)
        elif path not in self._kept:
            self._new.add(path)

    def before_leaving(self, path: str) -> None:
        """Notes that the script is about to remove, rename or replace ``path``, which may be a directory."""
        if self._folder is None:
            return
        self._keep(path, may_link=True)
        for directory, _, names in () if os.path.islink(path) else os.walk(path):
            for name in names:
                self._keep(os.path.join(directory, name), may_link=True)

    def _keep(self, path: str, *, may_link: bool) -> None:
        assert self._folder is not None
        is_known = path in self._kept or path in self._new
        if is_known or self._is_log(path) or os.path.islink(path) or not os.path.isfile(path):
            return
        kept = self._folder / str(len(self._kept))
        with contextlib.suppress(OSError):
            self._folder.mkdir(exist_ok=True)
            if not (may_link and _link(path, kept)):
                files.create(kept, Path(path), sync=False)
                shutil.copystat(path, kept)
            self._kept[path] = kept

    def take_back(self) -> None:
        """Removes the files that the repeated steps have created, and gives the others their versions back."""
        for path in sorted(self._new, reverse=True):
            with contextlib.suppress(OSError):
                # A folder that is not empty has files of others.
                (os.rmdir if os.path.isdir(path) and not os.path.islink(path) else os.unlink)(path)
        for path, kept in self._kept.items():
            with contextlib.suppress(OSError):
                os.makedirs(os.path.dirname(path), exist_ok=True)
                shutil.move(kept, path)
        self.end()

    def end(self) -> None:
        """Drops the versions, and keeps no further ones."""
        if self._folder:
            shutil.rmtree(self._folder, ignore_errors=True)
        self._folder = None
        self._kept = {}
        self._new = set()


def _link(path: str, kept: Path) -> bool:
    with contextlib.suppress(OSError):
        os.link(path, kept)
        return True
    return False
