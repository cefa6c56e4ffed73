"""Reads the log files of a job's ranks, for ``seamark logs`` on this host and for the agent's answers to others.

The agent may delete the oldest part of a file at any time (``log_limits.py``).
"""

from __future__ import annotations

import errno
import itertools
import os
import stat
from collections.abc import Iterable
from contextlib import closing, suppress
from dataclasses import dataclass
from io import FileIO
from pathlib import Path
from typing import Protocol

from seamark._protocol.messages import ListLogs, LogPiece, RankLog, ReadLog
from seamark._protocol.messages.logs import STREAM_CHANGES
from seamarkd.agent.host.log_files import FILE_NAME, stderr_copy
from seamarkd.agent.host.log_streams import stream_changes
from seamarkd.agent.host.own_logs import has_marks, identity, is_own, is_own_open, label_of

BLOCK = 1 << 16
OTHERS_LISTED = 64
"""Maximum number of logs that an agent lists for ranks whose slots are on other nodes."""


@dataclass(frozen=True, slots=True, order=True)
class LogFile:
    """The log of a rank in one generation, which is the number of restarts of all ranks before it."""

    rank: int
    generation: int
    path: Path


@dataclass(frozen=True, slots=True)
class Piece:
    """Bytes of a log, with the same meaning as in ``LogPiece``."""

    offset: int
    size: int
    data: bytes
    stream_changes: list[int]

    def first(self, length: int) -> Piece:
        """Returns this piece truncated to ``length`` bytes."""
        return Piece(self.offset, self.size, self.data[:length], [at for at in self.stream_changes if at < length])


class OfRank(Protocol):
    """A log on this host or another one."""

    @property
    def rank(self) -> int: ...


def log_files(directory: Path) -> list[LogFile]:
    """Seamark's log files in a directory, sorted by rank and generation."""
    return _own(directory, _named(directory))


def _named(directory: Path) -> list[LogFile]:
    found = ((path, FILE_NAME.fullmatch(path.name)) for path in directory.glob("rank_*"))
    return sorted(LogFile(int(match[1]), int(match[2] or 0), path) for path, match in found if match)


def _own(directory: Path, files: list[LogFile]) -> list[LogFile]:
    return [file for file in files if is_own(file.path)] if has_marks(directory) else files


def by_rank[Log: OfRank](files: Iterable[Log]) -> dict[int, list[Log]]:
    """Groups logs by rank. ``files`` must be sorted by rank."""
    return {rank: list(group) for rank, group in itertools.groupby(files, lambda file: file.rank)}


def list_logs(directory: Path, order: ListLogs, node: str) -> list[RankLog]:
    """Lists the rank logs in ``directory`` in reply to a ``ListLogs`` request."""
    files = _named(directory)
    wanted = [file for file in files if file.rank in set(order.ranks)]
    if order.newest:
        # A rank may have written its last lines, such as a traceback, right before a restart of all ranks.
        chosen = [file for group in by_rank(_own(directory, wanted)).values() for file in group[-2:]]
    else:
        others = [file for file in files if file.rank not in set(order.ranks)]
        chosen = _own(directory, sorted([*wanted, *others[:OTHERS_LISTED]]))
    found: list[RankLog] = []
    for file in chosen:
        with suppress(OSError), closing(_open(file.path)) as opened:
            status = os.fstat(opened.fileno())
            name = identity(opened.fileno())
            found.append(RankLog(file.rank, file.generation, node, status.st_size, status.st_mtime, name))
    return found


def read_piece(directory: Path, order: ReadLog, node: str) -> LogPiece:
    """Reads one block of a rank's log in reply to a ``ReadLog`` request.

    Raises:
        OSError: there is no such log, or it can't be read.
    """
    files = [
        file for file in _named(directory) if file.rank == order.rank and order.generation in (-1, file.generation)
    ]
    if not (files := _own(directory, files)):
        which = f" of generation {order.generation}" if order.generation >= 0 else ""
        raise FileNotFoundError(errno.ENOENT, f"node {node} has no log{which} of rank {order.rank}")
    newest = files[-1]
    with closing(_open(newest.path)) as file:
        if has_marks(directory) and not is_own_open(newest.path, file.fileno()):
            raise FileNotFoundError(errno.ENOENT, f"{newest.path.name} on node {node} was replaced")
        size = os.fstat(file.fileno()).st_size
        offset, block = read_block(file, _beginning(file, order, size), size)
    block = block[: order.most]
    changes = _stream_changes(newest.path, offset, block)
    if len(changes) > STREAM_CHANGES:
        block, changes = block[: changes[STREAM_CHANGES]], changes[:STREAM_CHANGES]
    text, generation = block.decode(errors="surrogateescape"), newest.generation
    return LogPiece(order.request, order.job, node, order.rank, generation, offset, size, text, stream_changes=changes)


def read_from(path: Path, offset: int, lines: int = 0) -> Piece:
    """The next block of a log of this host. If the file has become shorter than the offset, it begins at 0.

    Raises:
        OSError: the file can't be read.
    """
    with closing(_open(path)) as file:
        size = os.fstat(file.fileno()).st_size
        # As in ``ReadLog``, a negative offset asks for the last lines.
        offset = start_of_last(file, lines, size) if offset < 0 else offset
        offset, block = (offset, b"") if offset == size else read_block(file, offset if offset < size else 0, size)
    return Piece(offset, size, block, _stream_changes(path, offset, block) if block else [])


def _stream_changes(log: Path, offset: int, block: bytes) -> list[int]:
    """Returns the positions where a log block switches streams. Without a stderr copy, all counts as stdout."""
    with suppress(OSError), closing(_open(stderr_copy(log))) as copy:
        return stream_changes(block, os.pread(copy.fileno(), len(block), offset))
    return []


def _beginning(file: FileIO, order: ReadLog, size: int) -> int:
    if order.offset >= 0:
        return order.offset if order.offset <= size else 0
    if order.lines:
        return start_of_last(file, order.lines, size)
    earliest = max(0, size - order.most)
    line = next_line(file, max(1, earliest - 1)) if earliest else 0
    return line if line < size else earliest


def _open(path: Path) -> FileIO:
    """Opens a regular file for reading. Raises OSError for anything else, including a symlink."""
    file = FileIO(
        path, opener=lambda name, _: os.open(name, os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK | os.O_CLOEXEC)
    )
    if not stat.S_ISREG(os.fstat(file.fileno()).st_mode):
        file.close()
        raise FileNotFoundError(errno.ENOENT, f"{path.name} is not a regular file")
    return file


def read_block(file: FileIO, offset: int, end: int) -> tuple[int, bytes]:
    """Reads the next block of a log and returns its offset and data.

    If that part of the file was freed, even during the read, skips to the next complete line.
    """
    if offset == 0:
        offset = len(label_of(file.fileno()))
    while True:
        file.seek(offset)
        block = file.read(max(0, min(BLOCK, end - offset)))
        data_begins = first_byte(file, offset)
        if data_begins <= offset:
            return offset, block
        offset = next_line(file, data_begins)
        if offset >= end:
            return offset, b""


def first_byte(file: FileIO, offset: int = 0) -> int:
    """The offset of the first data from ``offset`` on, or the file's end. The position of the file changes."""
    try:
        return os.lseek(file.fileno(), offset, os.SEEK_DATA)
    except OSError as error:
        if error.errno != errno.ENXIO:
            raise
        return os.fstat(file.fileno()).st_size


def next_line(file: FileIO, offset: int) -> int:
    """The offset of the next line: 0, or after the next line end."""
    if offset == 0:
        return 0
    file.seek(offset)
    while block := file.read(BLOCK):
        if (at := block.find(b"\n")) >= 0:
            return offset + at + 1
        offset += len(block)
    return offset


def start_of_last(file: FileIO, lines: int, size: int) -> int:
    """The offset of the last ``lines`` lines before ``size``. It reads from the end, because logs get long."""
    if lines == 0:
        return size
    beginning = first_byte(file)
    position = size
    # The newline at the very end begins no line, so it is not counted.
    left = lines
    while position > beginning:
        step = min(BLOCK, position - beginning)
        position -= step
        file.seek(position)
        block = file.read(step)
        end = len(block) - (1 if position + step == size and block.endswith(b"\n") else 0)
        while (at := block.rfind(b"\n", 0, end)) >= 0:
            left -= 1
            if left == 0:
                return position + at + 1
            end = at
    return next_line(file, beginning)
