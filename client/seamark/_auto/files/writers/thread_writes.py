"""Names the files that a background thread was writing when its process ended.

A resume repeats only the steps after the snapshot. So it does not repeat a write that an earlier step has started.
"""

from __future__ import annotations

import sys
import threading
from collections.abc import Collection

from seamark._auto.files.writers.writings import Writings
from seamark._base.shown_paths import shown_path
from seamark._worker.connection.notices import some, tell_user

MOST_WRITES = 2_000
WAITING = ("threading", "queue", "concurrent.futures.thread", "multiprocessing.pool")
"""The modules in which a thread waits for its next task."""


class ThreadWrites:
    """Follows the latest file of each thread other than the one that trains."""

    def __init__(self, writings: Writings) -> None:
        self._writings, self._count = writings, 0
        self._latest: dict[threading.Thread, str] = {}
        self._unfinished = {path: each for path, each in writings.earlier.items() if not each.is_over}

    @property
    def paths(self) -> Collection[str]:
        """The files that threads are writing."""
        return list(self._latest.values())

    @property
    def earlier(self) -> Collection[str]:
        """The files that the threads of earlier attempts have written."""
        return self._writings.earlier

    def add(self, path: str, stage: int, *, is_complete: bool) -> None:
        """Notes that the calling thread begins to write ``path``, or has given a complete file this name."""
        if before := self._latest.pop(thread := threading.current_thread(), None):
            self._writings.end(before)
        self._unfinished.pop(path, None)
        self._count += 1
        if self._count <= MOST_WRITES:
            self._writings.begin(path, stage)
            self._writings.end(path) if is_complete else self._latest.update({thread: path})

    def note_finished(self) -> None:
        """Records the end of the writes whose threads have ended, or wait for their next task."""
        frames = sys._current_frames() if self._latest else {}
        for thread in list(self._latest):
            frame = frames.get(thread.ident or 0) if thread.is_alive() else None
            is_idle = frame is None or frame.f_globals.get("__name__") in WAITING
            if is_idle and (path := self._latest.pop(thread, None)):
                self._writings.end(path)

    def name_unfinished(self, snapshot_at: float | None = None) -> None:
        """Tells the user about this rank's writes whose end is not recorded, at a resume or at the end of the run.

        A repeated step may start a write again that began after the snapshot. That one is named only at the end.
        """
        due = []
        for path, each in self._writings.of_rank().items():
            if path in self._unfinished and (snapshot_at is None or (each.at <= snapshot_at and not each.in_setup)):
                due.append(path)
            elif path in self._unfinished and not each.in_setup:
                # A later snapshot has a later time, even if its step is still before that write.
                self._writings.begin(path, each.stage, in_setup=True)
        for path in due:
            del self._unfinished[path]
            self._writings.end(path)
        if shown := tuple(shown_path(path) for path in due):
            tell_user(
                f"a thread of the script was writing {some(shown, ', ')} when its process ended, and no repeated step "
                "writes that again. The file may be incomplete, and what the thread would have done next is missing",
                shown,
            )
