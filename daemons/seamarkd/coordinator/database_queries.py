"""Answers queries from the database: about shards, also those of jobs that ended before this start, and accounts."""

from __future__ import annotations

import asyncio
import logging
import sqlite3
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor

from seamark._base.shortening import listed
from seamark._protocol.messages import (
    Datasets,
    DatasetsRequest,
    DecisionsRequest,
    Message,
    Refused,
    ReportRequest,
    ShardsPage,
    ShardsRequest,
)
from seamarkd.common.jobs import ENDED
from seamarkd.coordinator.handlers.shard_requests import select_decisions
from seamarkd.coordinator.storage.account_table import page
from seamarkd.coordinator.storage.store import Store
from seamarkd.errors import DatabaseFileError

log = logging.getLogger(__name__)

MAX_WAITING = 10_000
"""Maximum number of queued queries. A client whose query is dropped retries it."""

Query = ShardsRequest | DatasetsRequest | DecisionsRequest | ReportRequest


class DatabaseQueries:
    """A queue of database queries. They run one at a time, because commits use the same thread."""

    def __init__(self, database: Store, disk: ThreadPoolExecutor, send: Callable[[Message, bytes], object]) -> None:
        self._database = database
        self._disk = disk
        self._send = send
        self.waiting: dict[tuple[bytes, str, bool], Query] = {}
        """Each client's latest query. Report queries have a separate entry."""
        self._running = False

    def add(self, route: bytes, query: Query) -> None:
        """Adds a query of a client. It replaces an earlier one of the same client."""
        client = (route, getattr(query, "consumer", ""), isinstance(query, ReportRequest))
        self.waiting.pop(client, None)
        if len(self.waiting) < MAX_WAITING:
            self.waiting[client] = query

    async def run(self) -> None:
        """Answers all queries, unless another call does so already."""
        if self._running:
            return
        self._running = True
        try:
            while self.waiting:
                client = next(iter(self.waiting))
                query = self.waiting.pop(client)
                try:
                    answer = await asyncio.get_running_loop().run_in_executor(self._disk, self._answer, query)
                except (DatabaseFileError, sqlite3.Error) as error:
                    if isinstance(query, ReportRequest):
                        self._send(Refused(query.request, "READ_ONLY", str(error)), client[0])
                        continue
                    log.warning("a query about job %s has no answer: %s", query.job, error)
                    continue  # the client repeats it
                self._send(answer, client[0])
        finally:
            self._running = False

    def _answer(self, query: Query) -> Message:
        if isinstance(query, ReportRequest):
            return page(query, self._database, time.time())
        if isinstance(query, ShardsRequest):
            return self._page(query)
        if isinstance(query, DecisionsRequest):
            return select_decisions(time.monotonic(), query, self._database.decisions(query.job))
        if self._database.job(query.job) is None:
            return Refused(query.request, "UNKNOWN_JOB", f"there is no job named {query.job}", query.job)
        return Datasets(query.request, query.job, [spec for _, spec in self._database.datasets(query.job)])

    def _page(self, query: ShardsRequest) -> ShardsPage | Refused:
        found = {spec.name: (number, spec) for number, spec in self._database.datasets(query.job)}
        if query.dataset not in found:
            why = f"job {query.job} has no data set {query.dataset}; it has: {listed(found) or 'none'}"
            return Refused(query.request, "UNKNOWN_JOB", why, query.job, incarnation=query.consumer)
        number, spec = found[query.dataset]
        job = self._database.job(query.job)
        living = job is not None and job.state not in ENDED
        entries = self._database.page(number, query.first, query.limit, living=living)
        return ShardsPage(
            request=query.request,
            job=query.job,
            consumer=query.consumer,
            spec=spec,
            entries=entries,
            following=entries[-1].shard + 1 if len(entries) == query.limit else -1,
        )
