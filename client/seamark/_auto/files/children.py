"""Follows the lines that the children of a rank append to its logs. They are the run's, like those of the rank.

A fork records its own writes. Another program does not, so the rank claims what arrives through a descriptor that it
has given to ``subprocess``. ``hooks/programs.py`` and ``hooks/workers.py`` cover the children that open a log.
"""

from __future__ import annotations

import contextlib
import io
import mmap
import os
import sys
import weakref
from collections.abc import Callable
from typing import Any

from seamark._auto.files.appends import Appends
from seamark._auto.files.aside import BLOCK
from seamark._base.system_calls import memfd_create

BOARD_BYTES = 1 << 14
OF_LOADER, OF_OTHER_FORK = b"L", b"F"


class ForkedLogs:
    """The logs to which forks have appended. They name them on a board in the memory that they share with the rank.

    Args:
        path: in a spawned worker, the result of its rank's `share`.
    """

    def __init__(self, path: str = "") -> None:
        self._path = path
        self._of_spawned: ForkedLogs | None = None
        if path:
            with io.FileIO(path, "r+") as file:
                self._board = mmap.mmap(file.fileno(), BOARD_BYTES)
        else:
            self._board = mmap.mmap(-1, BOARD_BYTES)

    def share(self) -> str:
        """Returns the path of a second board, for workers that inherit no memory."""
        if self._of_spawned is None:
            descriptor = memfd_create("seamark-logs")
            os.ftruncate(descriptor, BOARD_BYTES)
            self._of_spawned = ForkedLogs(f"/proc/{os.getpid()}/fd/{descriptor}")
        return self._of_spawned._path

    def add(self, path: str) -> None:
        """Notes a write of this fork. If another one overwrites the entry, the next write adds it again."""
        data = sys.modules.get("torch.utils.data")
        entry = (OF_LOADER if data and data.get_worker_info() else OF_OTHER_FORK) + os.fsencode(path) + b"\0"
        end = self._end()
        if self._board.find(entry, 0, end) < 0 and end + len(entry) + 2 <= BOARD_BYTES:
            self._board[end : end + len(entry) + 1] = entry + b"\0"

    def paths(self) -> dict[str, bool]:
        """Returns each log since the last `clear`, and whether a loader's worker has written to it."""
        entries = sorted(self._board[: self._end()].split(b"\0")[:-1])
        found = {os.fsdecode(entry[1:]): entry.startswith(OF_LOADER) for entry in entries}
        return found | (self._of_spawned.paths() if self._of_spawned else {})

    def clear(self) -> None:
        """Forgets the writes so far."""
        self._board[0] = 0
        if self._of_spawned:
            self._of_spawned.clear()

    def _end(self) -> int:
        return self._board.find(b"\0\0", 0) + 1 if self._board[0] else 0


class LentLogs:
    """The open logs that are the output of a subprocess.

    The child shares the descriptor's offset, which so shows where its last write has ended.

    Args:
        note_lent: is told each log that a subprocess gets.
    """

    def __init__(self, appends: Appends, note_lent: Callable[[str], None]) -> None:
        self._appends = appends
        self._note_lent = note_lent
        self._known: dict[str, tuple[int, int]] = {}
        """The descriptor of each log, and the offset up to which its writes are recorded."""

    @property
    def paths(self) -> set[str]:
        """The logs that a subprocess has got, and that are still open."""
        return set(self._known)

    def watch(self, path: str, raw: Any) -> None:
        """Notices if ``subprocess`` asks the ``raw`` file of a log for its descriptor."""
        descriptor = raw.fileno()
        # A strong reference would be a cycle.
        weak = weakref.ref(raw)

        def fileno() -> int:
            if file := weak():
                # This raises an error if the file is closed.
                io.FileIO.fileno(file)
                # The layers above the raw file are compiled, and have no frames.
                if sys._getframe(1).f_globals.get("__name__") == "subprocess":
                    with contextlib.suppress(OSError):
                        self._lend(path, file, descriptor)
            return int(descriptor)

        raw.fileno = fileno

    def _lend(self, path: str, raw: Any, descriptor: int) -> None:
        def close() -> None:
            del raw.close
            if path in self._known and self._known[path][0] == descriptor:
                self.claim(path)
                del self._known[path]
            raw.close()

        self.claim(path)
        self._appends.note_lent(path)
        self._note_lent(path)
        self._known[path] = descriptor, os.fstat(descriptor).st_size
        raw.close = close

    def claim(self, path: str) -> None:
        """Records what the subprocesses have appended to a log, if it has any."""
        if path not in self._known:
            return
        descriptor, start = self._known[path]
        with contextlib.suppress(OSError):
            end = os.lseek(descriptor, 0, os.SEEK_CUR)
            if end > start:
                self._known[path] = descriptor, end
                with io.FileIO(path) as file:
                    for at in range(start, end, BLOCK):
                        self._appends.before_write(path, at, os.pread(file.fileno(), min(BLOCK, end - at), at))

    def go_on(self, path: str) -> None:
        """Notes that the rank itself has just written to a log, or has cut it."""
        if path in self._known:
            descriptor, _ = self._known[path]
            self._known[path] = descriptor, os.lseek(descriptor, 0, os.SEEK_CUR)
