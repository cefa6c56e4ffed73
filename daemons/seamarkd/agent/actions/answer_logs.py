"""Serves requests to list and read the logs of this node's jobs.

A dedicated thread reads the files, so that a slow disk does not delay heartbeats.
"""

from __future__ import annotations

import asyncio
import queue
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from pathlib import Path

from seamark._protocol.messages import ListLogs, LogList, LogPiece, ReadLog
from seamarkd.agent.host.log_directories import find_log_directory
from seamarkd.agent.host.log_readers import LogReaders
from seamarkd.agent.host.log_reading import list_logs, read_piece

WAITING = 64
"""Maximum number of queued log requests. Further requests are dropped, and their sender retries them."""


class LogAnswers:
    """Serves log requests in order on a background thread.

    Args:
        node: this node's name.
        jobs_directory: has a directory for each job, which names the job's log directory; empty: none.
        readers: is told of each listing.
        send: sends an answer to the coordinator.
    """

    def __init__(
        self, node: str, jobs_directory: str, readers: LogReaders, send: Callable[[LogList | LogPiece], None]
    ) -> None:
        self._readers = readers
        self._node = node
        self._homes = [Path(jobs_directory)] if jobs_directory else []
        self._send = send
        self._loop = asyncio.get_running_loop()
        self._questions: queue.Queue[ListLogs | ReadLog | None] = queue.Queue(WAITING)
        self._thread: threading.Thread | None = None

    def ask(self, question: ListLogs | ReadLog) -> None:
        """Queues a log request, or drops it if the queue is full."""
        if self._thread is None:
            self._thread = threading.Thread(target=self._run, name="seamark-log-answers", daemon=True)
            self._thread.start()
        with suppress(queue.Full):
            self._questions.put_nowait(question)

    def close(self) -> None:
        """Asks the background thread to exit, without waiting for a read that may be blocked on the disk."""
        with suppress(queue.Full):
            self._questions.put_nowait(None)

    def _run(self) -> None:
        while (question := self._questions.get()) is not None:
            answer = answer_to(question, partial(find_log_directory, self._homes, question.job), self._node)
            if isinstance(question, ListLogs) and isinstance(answer, LogList):
                self._readers.listed(question, answer.files, time.monotonic())
            try:
                self._loop.call_soon_threadsafe(self._send, answer)
            except RuntimeError:
                return  # the agent has ended


def answer_to(question: ListLogs | ReadLog, find: Callable[[], Path | None], node: str) -> LogList | LogPiece:
    """Builds this node's reply to a log request.

    ``find`` returns the job's log directory, or None if the job never ran here.
    """
    number, job = question.request, question.job
    try:
        directory = find()
        if isinstance(question, ListLogs):
            return LogList(number, job, list_logs(directory, question, node) if directory else [], node)
        if directory is None:
            raise FileNotFoundError(0, f"node {node} has no logs of job {job}")
        return read_piece(directory, question, node)
    except OSError as error:
        why = error.strerror or str(error)
        if isinstance(question, ListLogs):
            return LogList(number, job, [], node, {node: why})
        return LogPiece(number, job, node, question.rank, 0, 0, 0, "", problem=why)
