"""Tracks how far the commands that print a job's output have read its logs, so that no unread text is freed.

Such a command lists the logs, reads each to its end, and lists them again. So each of its rounds confirms the sizes
that were listed in the round before.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from pathlib import Path

from msgspec import Struct

from seamark._protocol.messages import ListLogs, RankLog
from seamarkd.agent.host.log_files import FILE_NAME

SILENCE = 3_600.0
"""Seconds after which a silent command counts as dead. One whose terminal is blocked is silent too."""


class Reader(Struct, frozen=True):
    """The progress of one command. ``listed`` and ``read`` have the logs' sizes by rank and generation."""

    job: str
    round: int
    heard_at: float
    listed: dict[tuple[int, int], int] = {}
    read: dict[tuple[int, int], int] = {}


class LogReaders:
    """The commands that print the logs of this node. One thread may update it while others ask."""

    def __init__(self) -> None:
        self._readers: Mapping[str, Reader] = {}

    def listed(self, question: ListLogs, files: Iterable[RankLog], now: float) -> None:
        """Records that a command has got this list of logs."""
        if not question.reader:
            return
        readers = self._living(now)
        before = readers.pop(question.reader, Reader(question.job, question.round, now))
        if not question.is_done:
            read = before.read | before.listed if question.round > before.round else before.read
            sizes = {(file.rank, file.generation): file.size for file in files}
            readers[question.reader] = Reader(question.job, question.round, now, sizes, read)
        self._readers = readers

    def first_unread(self, job: str, path: Path, now: float) -> int | None:
        """Returns the first offset of a log or its stderr copy that a command still needs; None if none reads it."""
        name = FILE_NAME.search(path.name)
        if name is None:
            return None
        log = int(name[1]), int(name[2] or 0)
        offsets = [reader.read.get(log, 0) for reader in self._living(now).values() if reader.job == job]
        return min(offsets, default=None)

    def _living(self, now: float) -> dict[str, Reader]:
        return {name: reader for name, reader in self._readers.items() if now - reader.heard_at < SILENCE}
