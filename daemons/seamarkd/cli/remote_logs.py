"""Reads the logs of ranks on other hosts: the coordinator asks the agents of their nodes."""

from __future__ import annotations

import time
from functools import partial
from typing import Self

import click

from seamark.protocol.messages import ListLogs, LogList, LogPiece, RankLog, ReadLog
from seamarkd.cli.log_tail import RemoteTail
from seamarkd.config.addresses import connectable
from seamarkd.config.settings import Settings, SettingsError
from seamarkd.remote.addresses import accepts_connections
from seamarkd.remote.client import DaemonClient
from seamarkd.remote.errors import RefusedError, UnreachableError
from seamarkd.views.text import printable

ANSWER_TIMEOUT = 5.0
"""Seconds. The coordinator waits about a second for a silent agent."""


INTERVAL = 0.5
"""Seconds between two requests for new output of other hosts."""
PER_NODE = 0.002
"""Further seconds for each node of the job."""
FOLLOW_TIMEOUT = 1.5
"""Seconds that the output of this host waits for a coordinator that does not answer. The coordinator names a silent
agent when it is asked again, after a second (``log_requests.PATIENCE``)."""
RETRY_AFTER = 5.0
"""Seconds until such a coordinator is asked again."""


class RemoteLogs:
    """Asks the coordinator for the logs of a job.

    Attributes:
        refusal: why there are none: the coordinator does not know the job, or does not answer. Empty if it does.
    """

    def __init__(self, coordinator: DaemonClient, job: str) -> None:
        self._coordinator = coordinator
        self._job = job
        self._printed: set[str] = set()
        self._ask_at = 0.0
        self.refusal = ""

    @classmethod
    def of(cls, settings: Settings, job: str) -> Self | None:
        """None if no coordinator listens, or this user has no key for it."""
        address = connectable(settings.coordinator.address)
        if not accepts_connections(address):
            return None
        try:
            return cls(DaemonClient(address, settings.key_for_questions()), job)
        except SettingsError as error:
            click.echo(f"seamark: only the logs on this host: {error}", err=True)
            return None

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *exception: object) -> None:
        self._coordinator.__exit__()

    @property
    def due(self) -> bool:
        """Whether it is time for ``refresh``."""
        return time.monotonic() >= self._ask_at

    def find(self) -> list[RankLog]:
        """All logs of the job. Nodes that can't show theirs are named on stderr."""
        try:
            return self._files_of(list_logs(self._coordinator, self._job))
        except RefusedError as error:
            self.refusal = str(error)
        except UnreachableError:
            self.refusal = "the coordinator does not answer"
            self._warn(f"{self.refusal}: only the logs on this host")
        return []

    def refresh(self) -> list[RankLog]:
        """The logs of each present rank that may have grown, with their present size."""
        try:
            return self._files_of(list_logs(self._coordinator, self._job, newest=True, timeout=FOLLOW_TIMEOUT))
        except RefusedError:
            self._ask_at = time.monotonic() + RETRY_AFTER
        except UnreachableError:
            self.retry_later()
        return []

    def retry_later(self) -> None:
        """The coordinator does not answer: it is asked again later."""
        self._warn("the coordinator does not answer: the output of other hosts follows when it is back")
        self._ask_at = time.monotonic() + RETRY_AFTER

    def tail(self, log: RankLog) -> RemoteTail:
        """Reads this log."""
        return RemoteTail(partial(self._piece, log), log.size)

    def _piece(self, log: RankLog, offset: int, lines: int) -> LogPiece:
        return read_log(
            self._coordinator,
            self._job,
            log.rank,
            generation=log.generation,
            offset=offset,
            lines=lines,
            node=log.node,
        )

    def _files_of(self, answer: LogList) -> list[RankLog]:
        for node, why in answer.missing.items():
            self._warn(f"no logs of node {node}: {why}")
        nodes = {log.node for log in answer.files}
        self._ask_at = time.monotonic() + INTERVAL + PER_NODE * len(nodes)
        return answer.files

    def _warn(self, sentence: str) -> None:
        """Prints a sentence once."""
        if sentence not in self._printed:
            self._printed.add(sentence)
            click.echo(f"seamark: {printable(sentence)}", err=True)


def list_logs(coordinator: DaemonClient, job: str, *, newest: bool = False, timeout: float = ANSWER_TIMEOUT) -> LogList:
    """The logs of a job on all nodes, by rank and generation; ``newest``: only those that may have grown.

    Raises:
        RefusedError: there is no such job, or this user may not see its logs.
        UnreachableError: no answer.
    """
    return coordinator.ask(partial(ListLogs, job=job, newest=newest), LogList, timeout)


def read_log(
    coordinator: DaemonClient,
    job: str,
    rank: int,
    *,
    generation: int = -1,
    offset: int = -1,
    lines: int = 0,
    node: str = "",
) -> LogPiece:
    """A piece of a rank's log; by default the last piece of its newest one, from the beginning of a line.

    To go on, ask for the offset of the piece plus ``len(piece.text.encode(errors="surrogateescape"))``.

    Args:
        coordinator: the connection to it.
        job: the job's name.
        rank: the number of the rank.
        generation: how many restarts of all ranks came before the log; -1: the newest log.
        offset: where the piece begins; -1: see ``lines``.
        lines: without an offset, the piece begins with the last so many lines.
        node: the node that has the log, from ``list_logs``; empty: the present one of the rank.

    Raises:
        RefusedError: there is no such log, its node is away, or this user may not see it.
        UnreachableError: no answer.
    """
    ask = partial(ReadLog, job=job, rank=rank, generation=generation, offset=offset, lines=lines, place=node)
    while True:
        piece = coordinator.ask(ask, LogPiece, ANSWER_TIMEOUT)
        if not piece.pause:
            return piece
        time.sleep(piece.pause)
