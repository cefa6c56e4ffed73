"""Copies what a worker writes to `sys.stderr`, so that `seamark run` can tell the two streams in its log apart.

Both streams go straight to the log: a pipe would need a reader that never dies and never falls behind. The copy is a
sparse file that has each text at the offset that it has in the log. What child processes and C code write to descriptor
2 is not in it.
"""

from __future__ import annotations

import _thread
import atexit
import contextlib
import os
import sys
from typing import Any

# As in seamark._base.environment.
STDERR_COPY = "SEAMARK_STDERR_COPY"
STDERR = 2


class StderrCopy:
    """Writes stderr output to the log and to the copy at `path`. Errors in writing the copy are ignored."""

    def __init__(self, path: str) -> None:
        self._path = path
        # A standalone job has the copy in memory, where only a link in /proc leads.
        self._flags = os.O_WRONLY if path.startswith("/proc/") else os.O_WRONLY | os.O_CREAT | os.O_NOFOLLOW
        self._log = os.fstat(STDERR)
        self._write, self._flush = sys.stderr.buffer.write, sys.stderr.buffer.flush
        self.new_lock()

    def new_lock(self) -> None:
        # A signal handler may print in the middle of a write. The keeper does without the module threading.
        self._lock = _thread.RLock()

    def write(self, data: Any, /) -> int:
        with self._lock:
            # The copy comes first, because a reader may see the text as soon as it is in the log.
            expected = self._copy(data, os.SEEK_END, 0)
            count = self._write(data)
            self._flush()
            if expected >= 0:
                # Another thread or process may have written to the log in between.
                self._copy(data, os.SEEK_CUR, -count, unless_at=expected)
            return count

    def _copy(self, data: Any, whence: int, distance: int, unless_at: int = -1) -> int:
        """Copy data to an offset of the log, which is given as for `lseek`. Returns the offset; -1 if that fails."""
        with contextlib.suppress(OSError):
            # The script may have sent its stderr somewhere else.
            if os.path.samestat(os.fstat(STDERR), self._log):
                offset = os.lseek(STDERR, 0, whence) + distance
                if offset != unless_at:
                    # It is not kept open: the script may close all descriptors, and give the number to its own file.
                    copy = os.open(self._path, self._flags, 0o600)
                    try:
                        os.pwrite(copy, data, offset)
                    finally:
                        os.close(copy)
                return offset
        return -1


def copy_stderr() -> None:
    """Start copying `sys.stderr` if the agent has set `SEAMARK_STDERR_COPY`."""
    path = os.environ.pop(STDERR_COPY, "")
    if not path:
        return
    with contextlib.suppress(OSError):
        # Opened again, stderr has a position of its own, which writes to stdout don't move.
        log = os.open(f"/proc/self/fd/{STDERR}", os.O_WRONLY | os.O_APPEND)
        os.dup2(log, STDERR)
        os.close(log)
    copy = StderrCopy(path)
    os.register_at_fork(after_in_child=copy.new_lock)
    # The stream itself is changed, because the log handlers of preloaded modules have it already.
    attributes = vars(sys.stderr.buffer)
    attributes["write"] = copy.write
    # While the interpreter shuts down, a thread that holds the lock never runs again.
    atexit.register(attributes.pop, "write", None)
