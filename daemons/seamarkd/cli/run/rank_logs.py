"""Reads what a job's ranks add to their logs: from the files that this host has, and else through the coordinator."""

from __future__ import annotations

import os
import time
from collections.abc import Callable, Iterator
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from pathlib import Path

from seamark.protocol.codec import ProtocolError
from seamark.protocol.messages import RankLog
from seamarkd.agent.host.log_reading import LogFile, Piece, log_files, read_from
from seamarkd.agent.host.own_logs import identity_of
from seamarkd.cli import remote_logs
from seamarkd.remote.client import DaemonClient
from seamarkd.remote.errors import RefusedError, UnreachableError

CLOCK_ERROR = 60.0
"""Seconds by which the clock of another host may be behind."""


@dataclass(slots=True)
class Log:
    """A rank's log, and how far it was read.

    ``read`` takes an offset. ``listed`` is the size that its node has reported; None for a file of this host.
    ``held_at`` is the offset of an unfinished line that was left for the next look.
    """

    rank: int
    generation: int
    read: Callable[[int], Piece]
    offset: int = 0
    listed: int | None = None
    held_at: int = -1


class RankLogs:
    """The logs of one run of a job. An earlier run of the same name may have written to the same files.

    Args:
        job: its name.
        directory: its log directory on this host; None if that is unknown.
        connect: makes a connection to the coordinator; None if only the files of this host are read.

    Attributes:
        missing: why the last listing lacks logs of other hosts, a sentence for each reason.
    """

    def __init__(self, job: str, directory: Path | None, connect: Callable[[], DaemonClient] | None) -> None:
        self._job = job
        self._directory = directory
        self._connect = connect
        self._coordinator: DaemonClient | None = None
        self._logs: dict[str, Log] = {}
        """By the identity of the file, which is the same on all hosts that share a directory."""
        self._names: set[str] = set()
        self._written_at: dict[str, float] = {}
        """When the files that this host had before the job was submitted were last written."""
        self._began_at = 0.0
        self._ask_at = 0.0
        self.missing: list[str] = []

    def __len__(self) -> int:
        return len(self._logs)

    def skip_existing(self, *, ask_nodes: bool) -> None:
        """Skips what the logs have now. ``ask_nodes``: the coordinator is new enough to ask other hosts for logs."""
        if ask_nodes and self._connect is not None:
            self._coordinator = self._connect()
        for identity, file in self._find_files():
            with suppress(OSError):
                found = file.path.stat()
                self._logs[identity].offset, self._written_at[identity] = found.st_size, found.st_mtime
        self._began_at = float("inf")
        self._take(self._list(remote_logs.FOLLOW_TIMEOUT, newest=False))

    def begin(self, began_at: float) -> None:
        """The job began at this Unix time. If another host's command has submitted it, files may have its lines."""
        self._began_at, self._ask_at = began_at, 0.0
        for identity, written_at in self._written_at.items():
            if written_at >= began_at:
                self._logs[identity].offset = 0

    def new_pieces(self, wanted: Callable[[int], bool], *, last: bool) -> Iterator[tuple[Log, int, Piece]]:
        """What is new in the logs of the wanted ranks, each piece with the number of bytes deleted before it."""
        timeout = remote_logs.ANSWER_TIMEOUT if last else remote_logs.FOLLOW_TIMEOUT
        listed = self._list(timeout, newest=True) if last or time.monotonic() >= self._ask_at else []
        # The files come first, so that a log that this host has is never read through the coordinator.
        self._find_files()
        self._take(listed)
        for log in sorted(self._logs.values(), key=lambda log: (log.generation, log.rank)):
            if wanted(log.rank) and log.listed != log.offset:
                try:
                    yield from _read_on(log, last=last)
                except (OSError, ProtocolError, RefusedError, UnreachableError) as error:
                    # An old log may have been removed. The next listing says whether there is still something to read.
                    if log.listed is not None:
                        log.listed = log.offset
                        self.missing.append(f"rank {log.rank}: {error}")

    def close(self) -> None:
        if self._coordinator is not None:
            self._coordinator.__exit__()

    def _find_files(self) -> list[tuple[str, LogFile]]:
        """Adds the new files of this host, and returns them."""
        if self._directory is None:
            return []
        try:
            before, self._names = self._names, set(os.listdir(self._directory))
            files = log_files(self._directory) if self._names != before else []
        except OSError:
            return []
        found = [(identity_of(file.path), file) for file in files if file.path.name not in before]
        for identity, file in found:
            self._logs.setdefault(identity, Log(file.rank, file.generation, partial(read_from, file.path)))
        return found

    def _list(self, timeout: float, *, newest: bool) -> list[RankLog]:
        self.missing = []
        if self._coordinator is None:
            return []
        try:
            answer = remote_logs.list_logs(self._coordinator, self._job, newest=newest, timeout=timeout)
        except (ProtocolError, RefusedError, UnreachableError) as error:
            self.missing = ["the coordinator does not answer" if isinstance(error, UnreachableError) else str(error)]
            self._ask_at = time.monotonic() + remote_logs.RETRY_AFTER
            return []
        self.missing = [f"node {node}: {why}" for node, why in answer.missing.items()]
        nodes = {file.node for file in answer.files}
        self._ask_at = time.monotonic() + remote_logs.INTERVAL + remote_logs.PER_NODE * len(nodes)
        return answer.files

    def _take(self, listed: list[RankLog]) -> None:
        for file in listed:
            read = partial(self._ask_node, file)
            offset = file.size if file.written_at < self._began_at - CLOCK_ERROR else 0
            log = self._logs.setdefault(file.identity, Log(file.rank, file.generation, read, offset, file.size))
            if log.listed is not None:
                log.read, log.listed = read, file.size

    def _ask_node(self, file: RankLog, offset: int) -> Piece:
        assert self._coordinator is not None
        piece = remote_logs.read_log(
            self._coordinator, self._job, file.rank, generation=file.generation, offset=offset, node=file.node
        )
        return Piece(piece.offset, piece.size, piece.text.encode(errors="surrogateescape"), piece.stream_changes)


def _read_on(log: Log, *, last: bool) -> Iterator[tuple[Log, int, Piece]]:
    """Reads up to the present end of a log, and no further: a rank that writes fast must not keep the others back."""
    end = None
    while end is None or log.offset < end:
        piece = log.read(log.offset)
        end = piece.size if end is None else end
        length = len(piece.data)
        if piece.offset + length < end:
            length = piece.data.rfind(b"\n") + 1 or length
        elif not last and not piece.data.endswith(b"\n"):
            # The rest of this line may follow at once. It waits for one look, so that no other rank's line cuts it.
            unfinished = piece.data.rfind(b"\n") + 1
            if piece.data and piece.offset + unfinished != log.held_at:
                length, log.held_at = unfinished, piece.offset + unfinished
                end = log.held_at
        deleted, log.offset = max(0, piece.offset - log.offset), piece.offset + length
        if deleted or length:
            yield log, deleted, piece.first(length)
        if not length:
            break
    if log.listed is not None:
        log.listed = log.offset
