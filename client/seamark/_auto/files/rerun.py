"""Finds the files that code before the saved position writes wrongly when a resume runs it again.

That code gets its first weights, unless they could not be kept. It never gets the first state of an optimizer.
"""

from __future__ import annotations

import contextlib
import os
import time
from collections.abc import Iterable

from seamark._auto.files.journal import OF_COMPILED_CODE, Journal
from seamark._base.shown_paths import shown_path
from seamark._state.known_losses import note_lost
from seamark._worker.activity.steps import STEPS


class Rerun:
    """One stretch of such code, before the position of the snapshot that was taken at ``snapshot_at``.

    Attributes:
        written: the checkpoints and binary files that the hooks have seen it write.
    """

    def __init__(self, snapshot_at: float) -> None:
        self.snapshot_at = snapshot_at
        self.written: list[str] = []
        self._began_at = time.time()
        STEPS.has_used_later_state = False

    def end(self, journal: Journal, directories: Iterable[str]) -> None:
        """Counts the written files as lost if the code has used later state. Compiled code writes ``directories``."""
        if not STEPS.has_used_later_state:
            return
        for directory in directories:
            with contextlib.suppress(OSError), os.scandir(directory) as entries:
                unseen = (e for e in entries if e.name.endswith(OF_COMPILED_CODE) and not journal.has(e.path))
                self.written += [entry.path for entry in unseen if entry.stat().st_mtime > self._began_at]
        for path in filter(os.path.exists, self.written):
            note_lost(f"the first content of {shown_path(path)}")
