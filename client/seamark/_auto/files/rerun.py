"""Names the files that code writes while it runs again with later weights than it had the first time."""

from __future__ import annotations

import contextlib
import os
import time
from collections.abc import Iterable

from seamark._auto.files.journal import OF_COMPILED_CODE, Journal
from seamark._worker.connection.notices import some, tell_user


class Rerun:
    """One stretch of such code, before the position of the snapshot that was taken at ``snapshot_at``.

    Attributes:
        written: the checkpoints and binary files that the hooks have seen it write.
    """

    def __init__(self, snapshot_at: float) -> None:
        self.snapshot_at = snapshot_at
        self.written: list[str] = []
        self._began_at = time.time()

    def warn(self, journal: Journal, directories: Iterable[str]) -> None:
        """Warns about the written files, and about those that compiled code has written to ``directories``."""
        for directory in directories:
            with contextlib.suppress(OSError), os.scandir(directory) as entries:
                unseen = (e for e in entries if e.name.endswith(OF_COMPILED_CODE) and not journal.has(e.path))
                self.written += [entry.path for entry in unseen if entry.stat().st_mtime > self._began_at]
        paths = list(dict.fromkeys(filter(os.path.exists, self.written)))
        if paths:
            tell_user(
                f"on resume, code ran again with later weights than the first time, and has written {some(paths, ', ')}"
            )
