"""Follows the logs of a job's ranks, for ``seamark run`` and ``seamark logs``.

Files on this host are read directly. The coordinator fetches the other logs from the agents of their nodes.
"""

from __future__ import annotations

import os
import secrets
import time
from collections.abc import Callable, Iterator
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING

from seamark._protocol.codec import ProtocolError
from seamark._protocol.messages import ListLogs, LogList, LogPiece, RankLog, ReadLog
from seamarkd.agent.host.log_reading import Piece, log_files, read_from
from seamarkd.agent.host.own_logs import identity_of
from seamarkd.remote.client import DaemonClient
from seamarkd.remote.errors import RefusedError, UnreachableError

if TYPE_CHECKING:
    from seamarkd.agent.host.log_spool import LogSpools

ANSWER_TIMEOUT = 5.0
"""Seconds to wait for the coordinator, which itself waits about a second for a silent agent."""
FOLLOW_TIMEOUT = 1.5
"""Seconds for which a silent coordinator may delay this host's output. It exceeds the second after which the
coordinator reports a silent agent (``log_requests.PATIENCE``)."""
RETRY_AFTER = 5.0
"""Seconds until a silent coordinator is asked again."""
INTERVAL, PER_NODE = 0.5, 0.002
"""Seconds between two requests for the output of other hosts, and further seconds for each node of the job."""
CLOCK_ERROR = 60.0
"""Seconds by which the clock of another host may be behind."""
NO_ANSWER = "the coordinator does not answer"


@dataclass(slots=True, eq=False)
class Log:
    """A rank's log file, and how far it has been read.

    Attributes:
        read: returns the piece at an offset; with offset -1, the piece that starts the given number of last lines.
        written_at: the file's modification time when it was found.
        listed: the size that its node has reported; None for a file on this host.
        held_at: the offset of an unfinished line that was left for the next read.
    """

    rank: int
    generation: int
    read: Callable[[int, int], Piece]
    written_at: float = 0.0
    offset: int = 0
    listed: int | None = None
    held_at: int = -1

    def new_pieces(self, *, hold_unfinished: bool = False, last_lines: int = 0) -> Iterator[tuple[int, Piece]]:
        """Yields the unread pieces, each after the number of bytes that were deleted before it.

        Reading stops at the present end of the log, so that a rank that writes fast can't hold up the others.

        Args:
            hold_unfinished: leave an unfinished line for one more call, so that no other rank's line cuts it.
            last_lines: skip all but this many lines; 0 skips nothing.
        """
        end = self.offset if self.listed == self.offset else None
        while end is None or self.offset < end:
            piece = self.read(-1, last_lines) if last_lines and end is None else self.read(self.offset, 0)
            end = piece.size if end is None else end
            length = max(0, min(len(piece.data), end - piece.offset))
            if piece.offset + length < end:
                length = piece.data.rfind(b"\n") + 1 or length
            elif hold_unfinished:
                unfinished = piece.data.rfind(b"\n", 0, length) + 1
                if unfinished < length and piece.offset + unfinished != self.held_at:
                    length, self.held_at = unfinished, piece.offset + unfinished
                    end = self.held_at
            deleted, self.offset = max(0, piece.offset - self.offset), piece.offset + length
            if deleted or length:
                yield deleted, piece.first(length)
            if not length:
                break
        if self.listed is not None:
            self.listed = self.offset

    def skip(self) -> None:
        """Skips the present content."""
        with suppress(OSError):
            self.offset = self.read(-1, 0).size if self.listed is None else self.listed


class RankLogs:
    """The logs of a job on all hosts. An earlier job of the same name may have written to the same files.

    Args:
        job: its name.
        directory: its log directory on this host; None if that is unknown.
        connect: makes a connection to the coordinator; None if only the files of this host are read.
        spools: if given, they are read instead of the files.

    Attributes:
        refusal: why the coordinator has not answered the last listing; empty if it has.
        missing: why the last listing lacks logs of other hosts, a sentence for each reason.
    """

    def __init__(
        self,
        job: str,
        directory: Path | None,
        connect: Callable[[], DaemonClient] | None,
        spools: LogSpools | None = None,
    ) -> None:
        self._spools = spools
        self._job = job
        self.directory = directory
        self._connect = connect
        self._coordinator: DaemonClient | None = None
        self._logs: dict[str, Log] = {}
        """The logs by the identity of their file, which is equal on all hosts that share a directory."""
        self._names: dict[Path, set[str]] = {}
        self._began_at = 0.0
        self._ask_at = 0.0
        self._reader = ""
        self._round = 0
        """As in ``ListLogs``."""
        self.refusal = ""
        self.missing: list[str] = []

    def __len__(self) -> int:
        return len(self._logs)

    def find_all(self, timeout: float = ANSWER_TIMEOUT) -> list[Log]:
        """Returns the logs of all generations."""
        return self._update(self._list(timeout, newest=False))

    def refresh(self, *, last: bool = False) -> list[Log]:
        """Returns all known logs, after a look for new output. Other hosts are asked when due, or if ``last``."""
        is_due = last or time.monotonic() >= self._ask_at
        return self._update(self._list(ANSWER_TIMEOUT if last else FOLLOW_TIMEOUT, newest=True) if is_due else [])

    def skip_existing(self) -> None:
        """Skips what the logs have now."""
        for log in self.find_all(FOLLOW_TIMEOUT):
            log.skip()

    def begin(self, began_at: float) -> None:
        """Sets the job's start, in Unix time. If another host has submitted it, skipped files may have its lines.

        From now on, the agents keep the text that `new_pieces` has yet to yield.
        """
        self._reader = secrets.token_hex(8)
        self._began_at, self._ask_at = began_at, 0.0
        for log in self._logs.values():
            if log.listed is None and log.written_at >= began_at:
                log.offset = 0

    def new_pieces(self, wanted: Callable[[int], bool], *, last: bool) -> Iterator[tuple[Log, int, Piece]]:
        """Yields the new output of the wanted ranks, each piece with the number of bytes deleted before it."""
        for log in (log for log in self.refresh(last=last) if wanted(log.rank)):
            try:
                for deleted, piece in log.new_pieces(hold_unfinished=not last):
                    yield log, deleted, piece
            except (OSError, ProtocolError, RefusedError, UnreachableError) as error:
                # An old log may have been removed. The next listing says whether there is still something to read.
                if log.listed is not None:
                    log.listed = log.offset
                    self.missing.append(f"rank {log.rank}: {error}")
        if not self.missing:
            self._round += 1

    def close(self) -> None:
        """Lets the agents free the text that they have kept, and closes the connection."""
        if self._coordinator is not None:
            if self._reader and not self.refusal:
                done = partial(ListLogs, job=self._job, newest=True, reader=self._reader, is_done=True)
                with suppress(ProtocolError, RefusedError, UnreachableError):
                    self._coordinator.ask(done, LogList, FOLLOW_TIMEOUT)
            self._coordinator.__exit__()

    def _update(self, listed: list[RankLog]) -> list[Log]:
        # The files come first, so that a log on this host is never read through the coordinator.
        if self._spools is not None:
            for spool in self._spools.all():
                if spool.rank >= 0:
                    self._logs.setdefault(str(spool.path), Log(spool.rank, spool.generation, spool.read))
        elif self.directory is not None:
            with suppress(OSError):
                self._add_files(self.directory)
        for file in listed:
            read = partial(self._ask_node, file)
            offset = file.size if file.written_at < self._began_at - CLOCK_ERROR else 0
            new = Log(file.rank, file.generation, read, file.written_at, offset, file.size)
            log = self._logs.setdefault(file.identity or f"{file.node}/{file.rank}/{file.generation}", new)
            if log.listed is not None:
                log.read, log.listed = read, file.size
        # A rank that has moved to another node has two files of one generation.
        return sorted(self._logs.values(), key=lambda log: (log.generation, log.rank, log.written_at))

    def _add_files(self, directory: Path) -> None:
        before, self._names[directory] = self._names.get(directory, set()), set(os.listdir(directory))
        for file in log_files(directory) if self._names[directory] != before else ():
            if file.path.name not in before:
                with suppress(FileNotFoundError):
                    log = Log(file.rank, file.generation, partial(read_from, file.path), file.path.stat().st_mtime)
                    self._logs.setdefault(identity_of(file.path), log)

    def _list(self, timeout: float, *, newest: bool) -> list[RankLog]:
        self.refusal, self.missing = "", []
        if self._connect is None:
            return []
        self._coordinator = self._coordinator or self._connect()
        request = partial(ListLogs, job=self._job, newest=newest, reader=self._reader, round=self._round)
        try:
            answer = self._coordinator.ask(request, LogList, timeout)
        except (ProtocolError, RefusedError, UnreachableError) as error:
            self.refusal = NO_ANSWER if isinstance(error, UnreachableError) else str(error)
            self.missing, self._ask_at = [self.refusal], time.monotonic() + RETRY_AFTER
            return []
        self.missing = [f"node {node}: {why}" for node, why in answer.missing.items()]
        self._ask_at = time.monotonic() + INTERVAL + PER_NODE * len({file.node for file in answer.files})
        return answer.files

    def _ask_node(self, file: RankLog, offset: int, lines: int) -> Piece:
        assert self._coordinator is not None
        which = partial(ReadLog, job=self._job, rank=file.rank, generation=file.generation, place=file.node)
        request = partial(which, offset=offset, lines=lines)
        while (answer := self._coordinator.ask(request, LogPiece, ANSWER_TIMEOUT)).pause:
            time.sleep(answer.pause)
        return piece_of(answer)


def piece_of(answer: LogPiece) -> Piece:
    """Converts an agent's answer to the bytes of the log."""
    return Piece(answer.offset, answer.size, answer.text.encode(errors="surrogateescape"), answer.stream_changes)
