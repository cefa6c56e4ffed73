"""Reads the logs of ranks on other hosts: the coordinator asks the agents of their nodes."""

from __future__ import annotations

import time
from functools import partial

from seamark.protocol.messages import LOG_PIECE, ListLogs, LogList, LogPiece, ReadLog
from seamarkd.remote.client import DaemonClient

ANSWER_TIMEOUT = 5.0
"""Seconds. The coordinator waits about a second for a silent agent."""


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
    most: int = LOG_PIECE,
    node: str = "",
    timeout: float = ANSWER_TIMEOUT,
) -> LogPiece:
    """A piece of a rank's log; by default the last ``most`` bytes of its newest one, from the beginning of a line.

    To go on, ask for the offset of the piece plus ``len(piece.text.encode(errors="surrogateescape"))``.

    Args:
        coordinator: the connection to it.
        job: the job's name.
        rank: the number of the rank.
        generation: how many restarts of all ranks came before the log; -1: the newest log.
        offset: where the piece begins; -1: see ``lines``.
        lines: without an offset, the piece begins with the last so many lines.
        most: bytes of the piece, up to ``LOG_PIECE``.
        node: the node that has the log, from ``list_logs``; empty: the present one of the rank.
        timeout: seconds until the answer.

    Raises:
        RefusedError: there is no such log, its node is away, or this user may not see it.
        UnreachableError: no answer.
    """
    ask = partial(ReadLog, job=job, rank=rank, generation=generation, offset=offset, lines=lines, most=most, place=node)
    while True:
        piece = coordinator.ask(ask, LogPiece, timeout)
        if not piece.pause:
            return piece
        time.sleep(piece.pause)
