"""Keeps the output of a standalone job's rank on the disk while the terminal is too far behind for memory."""

from __future__ import annotations

import os
import tempfile
import threading
from collections import deque
from contextlib import suppress
from pathlib import Path
from typing import IO, NamedTuple

from seamark._base.disk_space import nearest_existing
from seamarkd.agent.host.log_limits import BLOCK, backlog_room, punch_hole
from seamarkd.agent.host.log_reading import Piece
from seamarkd.agent.host.log_streams import stream_changes


class Stored(NamedTuple):
    """A part of the output, from the offset ``begin`` to ``end``. The file has its text and then its stderr copy."""

    begin: int
    end: int
    position: int
    stderr_length: int


class Backlog:
    """A queue of unprinted text in a nameless file, which vanishes once it is read. Any thread may use it.

    Args:
        directory: is on the disk to use.
    """

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        self._file: IO[bytes] | None = None
        self._parts: deque[Stored] = deque()
        self._freed = 0
        """The position up to which the file takes no disk space."""
        self._lock = threading.RLock()

    def add(self, offset: int, text: bytes, stderr: bytes) -> None:
        """Stores the text at ``offset`` with that range of the stderr copy, unless the disk has no room for them."""
        stderr = stderr.rstrip(b"\0")
        with self._lock, suppress(OSError):
            if self._file is None:
                self._file = tempfile.TemporaryFile(buffering=0, dir=nearest_existing(self._directory))  # noqa: SIM115
            position = self._file.tell()
            data = text + stderr
            has_room = position - self._freed + len(data) <= backlog_room(self._directory)
            if has_room and self._file.write(data) == len(data):
                self._parts.append(Stored(offset, offset + len(text), position, len(stderr)))

    def read(self, offset: int, size: int) -> Piece | None:
        """Frees the text before ``offset``, and returns the next piece, if any, of an output of ``size`` bytes."""
        # A terminal that has caught up never waits for the disk.
        if not self._parts:
            return None
        with self._lock:
            while self._parts and self._parts[0].end <= offset:
                self._parts.popleft()
            if self._parts:
                with suppress(OSError):
                    return self._read_first(offset, size)
            self.clear()
        return None

    def clear(self) -> None:
        """Frees all text."""
        with self._lock, suppress(OSError):
            file = self._file
            self._file = None
            self._freed = 0
            self._parts.clear()
            if file is not None:
                file.close()

    def _read_first(self, offset: int, size: int) -> Piece:
        assert self._file is not None
        part = self._parts[0]
        length = part.end - part.begin
        data = os.pread(self._file.fileno(), length + part.stderr_length, part.position)
        # Without holes, the space is freed when all is read.
        with suppress(OSError):
            punch_hole(self._file.fileno(), part.position // BLOCK * BLOCK)
            self._freed = part.position
        skipped = max(0, offset - part.begin)
        text = data[skipped:length]
        return Piece(part.begin + skipped, size, text, stream_changes(text, data[length + skipped :]))
