"""Queries the daemons for the web UI. All browsers share one connection per daemon."""

from __future__ import annotations

import asyncio
import math
import time
from collections.abc import Awaitable, Callable, Coroutine
from contextlib import suppress
from functools import partial
from typing import Any, NamedTuple

import zmq

from seamark._protocol.interfaces import each_address
from seamark._protocol.messages import (
    CoordinatorStatus,
    Event,
    EventBeat,
    FollowJob,
    Incident,
    Incidents,
    IncidentsRequest,
    JobStatus,
    LighthouseStatus,
    ListLogs,
    LogList,
    LogPiece,
    Message,
    NodeEvent,
    NodeEvents,
    NodeEventsRequest,
    Pace,
    PaceRequest,
    ReadLog,
    Report,
    ReportRequest,
    Snapshot,
    SnapshotRequest,
)
from seamark._protocol.sockets import connect, make_socket
from seamarkd.common.jobs import ENDED
from seamarkd.common.timeline import on_one_clock
from seamarkd.config.settings import Settings
from seamarkd.remote.addresses import exposed, on_this_host
from seamarkd.remote.errors import RefusedError, UnreachableError
from seamarkd.runtime.channel import Channel
from seamarkd.views.accounts import Accounts
from seamarkd.views.events import published_at
from seamarkd.views.failures import dates_of
from seamarkd.web.daemon_link import DaemonLink
from seamarkd.web.recent_faults import Fault, RecentFaults
from seamarkd.web.shared_answers import SharedAnswers
from seamarkd.web.targets import Choice, Target, Targets

FRESH = 0.9
"""Seconds for which a daemon's reply is cached. Open pages are rendered once per second."""
INCIDENTS_FRESH = 3.0
ACCOUNTS_FRESH = 60.0
TIMEOUT = 2.0
SLOW_TIMEOUT = 5.0
"""Timeout, in seconds, for requests that the coordinator serves from an agent or from its database."""
LOG_ATTEMPTS = 5
"""Maximum number of attempts to read a log chunk while the coordinator is throttling reads."""
LOGS_FRESH = 30.0
EXPLAIN_PAUSES = (0.2, 1.0, 3.0)
"""Seconds before each request for the whole cause of new faults, which the coordinator may not know at once."""
CAUSE_KNOWN_AFTER = 5.0
"""Seconds after which the coordinator surely knows the whole cause of a fault."""
CAUSE_TIMEOUT = 0.5
"""Seconds that a page waits for the causes of older faults when it shows them for the first time."""


class JobHistory(NamedTuple):
    """A job's status, with the end of its log if it has failed, and its incidents, oldest first."""

    status: JobStatus
    incidents: list[Incident]
    """The job's incidents, with all timestamps converted to the clock of the lighthouse's host."""
    dates: dict[int, float]
    """The Unix times of incidents by their numbers, as far as the coordinator knows them."""


class SuiteView:
    """The web UI's caching client for a cluster's daemons. It must be created on the event loop.

    Without a cluster, it shows a standalone job: the one named ``job``, or else the newest.
    """

    def __init__(self, context: zmq.Context[Any], settings: Settings, job: str = "") -> None:
        self._context, self._targets, self._looked_at = context, Targets(settings, job), -math.inf
        self._exposed = exposed(settings)
        self._tasks: dict[tuple[str, str], asyncio.Task[None]] = {}
        """The running background tasks, keyed by (kind of task, job)."""
        self.choice = Choice(self._targets.cluster)
        self._connect(self.choice.target)
        self.changed = asyncio.Event()
        """An ``asyncio.Event`` that is set, and then replaced, when the next lighthouse event arrives."""
        self.closed = False

    def _connect(self, target: Target) -> None:
        self._coordinator = DaemonLink(self._context, target.coordinator, target.key)
        self._lighthouse = DaemonLink(self._context, target.lighthouse, target.key)
        socket = make_socket(self._context, zmq.SUB)
        socket.subscribe(b"")
        connect(socket, target.events, target.key)
        self._events = Channel(socket, self._on_event, server=target.events, one_leader=True)
        self._answers = SharedAnswers()
        self._offset = time.time() - time.monotonic() if on_this_host(target.lighthouse) else None
        self._is_local = self._offset is not None and len(each_address(target.lighthouse)) == 1
        """Whether the only lighthouse runs on this host, so that it always shares this host's clock."""
        self.faults = RecentFaults()
        self.exposed = [] if target.job else self._exposed

    def find_daemons(self) -> None:
        """Updates ``choice``, at most once a second, and connects to its daemons. Call it before each page."""
        if self.closed or (now := time.monotonic()) < self._looked_at + FRESH:
            return
        shown = self.choice.target
        self.choice, self._looked_at = self._targets.look(shown), now
        if self.choice.target != shown:
            self._disconnect()
            self._connect(self.choice.target)

    def close(self) -> None:
        """Ends the connections, and wakes the pages that wait for a change."""
        self.closed = True
        self._announce_change()
        self._disconnect()

    def _disconnect(self) -> None:
        for task in list(self._tasks.values()):
            task.cancel()
        for link in (self._coordinator, self._lighthouse, self._events):
            link.close()

    def next_change(self) -> Callable[[float], Awaitable[None]]:
        """Returns an async function that waits, with a timeout in seconds, for the first event after this call."""
        changed = self.changed

        async def wait(timeout: float) -> None:
            with suppress(TimeoutError):
                async with asyncio.timeout(timeout):
                    await changed.wait()

        return wait

    async def statuses(self) -> tuple[CoordinatorStatus | str, LighthouseStatus | str]:
        """Returns the coordinator's and the lighthouse's status, each replaced by an error message if unavailable."""
        coordinator, lighthouse = await asyncio.gather(
            self._coordinator_status(),
            self._answers.get("lighthouse", FRESH, partial(self._lighthouse.status, LighthouseStatus, TIMEOUT)),
        )
        if isinstance(lighthouse, LighthouseStatus) and lighthouse.clock >= 0:
            self._offset = lighthouse.wall_clock - lighthouse.clock
            self.faults.date(self._offset)
        if isinstance(coordinator, CoordinatorStatus):
            self.faults.observe(coordinator.jobs)
        return coordinator, lighthouse

    async def _coordinator_status(self) -> CoordinatorStatus | str:
        return await self._answers.get(
            "coordinator", FRESH, partial(self._coordinator.status, CoordinatorStatus, TIMEOUT)
        )

    def latest_faults(self) -> list[Fault]:
        """The faults, newest first. The coordinator is asked for their whole cause only when a page shows them."""
        for job in {fault.job for fault in self.faults.to_explain()}:
            self._start_task("explain", job, self._explain)
        return self.faults.newest_first()

    async def explained_faults(self) -> list[Fault]:
        """Returns the faults, newest first, after waiting briefly for the full causes of older faults.

        New faults cause no wait.
        """
        vague = self.faults.to_explain()
        old = {fault.job for fault in vague if fault.at is not None and time.time() - fault.at > CAUSE_KNOWN_AFTER}
        faults = self.latest_faults()
        if old:
            await asyncio.wait([self._tasks["explain", job] for job in old], timeout=CAUSE_TIMEOUT)
        return faults

    async def job(self, job: str) -> JobHistory:
        """Returns a job's status and incidents.

        Raises ``RefusedError`` if there is no such job, and ``UnreachableError`` if the coordinator does not respond.
        """
        status = await self._job_status(job)
        # There may be a thousand incidents, so they are requested only after a change, or every few seconds while the
        # ranks still report their times for the last one.
        version = (status.incidents, status.iteration, sum(status.outcomes.values()))
        ask_incidents = partial(self._incidents, job)
        known = await self._answers.get(("incidents", job), INCIDENTS_FRESH, ask_incidents, version)
        return JobHistory(status, *known)

    async def _job_status(self, job: str) -> JobStatus:
        """The status of a job.

        A request for a single job subscribes to ten messages a second for as long as it runs. Nothing here reads them,
        so only jobs that have ended are requested in this way.
        """
        coordinator = await self._coordinator_status()
        if isinstance(coordinator, str):
            raise UnreachableError(coordinator)
        for status in coordinator.jobs:
            if status.job == job and status.state not in ENDED:
                return status
        ask = partial(self._coordinator.ask, partial(FollowJob, job=job), JobStatus, TIMEOUT)
        return await self._answers.get(("job", job), FRESH, ask)

    async def _incidents(self, job: str) -> tuple[list[Incident], dict[int, float]]:
        known = await self._coordinator.ask(partial(IncidentsRequest, job=job), Incidents, TIMEOUT)
        if self.faults.explain(job, known.incidents):
            self._announce_change()
        return [on_one_clock(incident) for incident in known.incidents], dates_of(known)

    async def node_events(self, node: str) -> list[NodeEvent]:
        """Returns a node's events, oldest first, or an empty list if the coordinator does not provide them."""
        with suppress(RefusedError, UnreachableError):
            ask = partial(self._coordinator.ask, partial(NodeEventsRequest, node=node), NodeEvents, TIMEOUT)
            return (await self._answers.get(("node", node), FRESH, ask)).events
        return []

    async def pace(self, job: str) -> Pace | None:
        """Returns a job's step times, or None if the coordinator does not provide them."""
        with suppress(RefusedError, UnreachableError):
            ask = partial(self._coordinator.ask, partial(PaceRequest, job=job), Pace, TIMEOUT)
            return await self._answers.get(("pace", job), FRESH, ask)
        return None

    async def logs(self, job: str) -> LogList:
        """Lists a job's log files on all nodes. May raise ``RefusedError`` or ``UnreachableError``."""
        ask = partial(self._coordinator.ask, partial(ListLogs, job=job), LogList, SLOW_TIMEOUT)
        return await self._answers.get(("logs", job), LOGS_FRESH, ask)

    async def log(self, job: str, rank: int, generation: int, offset: int, place: str, most: int) -> LogPiece:
        """Reads a chunk of a rank's log, or its tail if ``offset`` is -1.

        May raise ``RefusedError`` or ``UnreachableError``.
        """
        make = partial(ReadLog, job=job, rank=rank, generation=generation, offset=offset, place=place, most=most)

        async def ask() -> LogPiece:
            for _ in range(LOG_ATTEMPTS):
                piece = await self._coordinator.ask(make, LogPiece, SLOW_TIMEOUT)
                if not piece.pause:
                    return piece
                await asyncio.sleep(piece.pause)
            raise UnreachableError("too many logs are being read: try again in a moment")

        return await self._answers.get(("log", job, rank, generation, offset, place, most), FRESH, ask)

    async def accounts(self, since: float) -> Accounts:
        """Fetches the time accounting records from the Unix time ``since`` onwards.

        May raise ``RefusedError`` or ``UnreachableError``.
        """

        async def ask() -> Accounts:
            accounts, after = Accounts(since), ""
            while True:
                page = await self._coordinator.ask(
                    partial(ReportRequest, since=since, after=after), Report, SLOW_TIMEOUT
                )
                accounts.add(page)
                after = page.following
                if not after:
                    return accounts

        return await self._answers.get(("accounts", since), ACCOUNTS_FRESH, ask)

    def unix_time(self, moment: float) -> float | None:
        """Converts a timestamp of the lighthouse's clock to Unix time.

        Returns None if the time or offset is unknown.
        """
        return None if self._offset is None or moment < 0 else moment + self._offset

    def _on_event(self, _: bytes, message: Message) -> None:
        if isinstance(message, EventBeat):
            for job in self.faults.missed(message.epoch, message.latest):
                self._start_task("catch up", job, self._catch_up)
        elif isinstance(message, Event):
            if not self._is_local and (published := published_at(message)) >= 0:
                self._offset = time.time() - published
                self.faults.date(self._offset)
            if self.faults.add(message, self._offset):
                self._start_task("catch up", message.job, self._catch_up)
            self._announce_change()

    def _start_task(self, what: str, job: str, work: Callable[[str], Coroutine[Any, Any, None]]) -> None:
        """Starts a task for a job, unless one of this kind runs for it already."""
        if (what, job) not in self._tasks:
            task = self._tasks[what, job] = asyncio.create_task(work(job))
            task.add_done_callback(lambda _: self._tasks.pop((what, job), None))

    async def _explain(self, job: str) -> None:
        """Asks for the incidents of a job until the whole cause of its new faults is known, but not for long."""
        faults = [fault for fault in self.faults.to_explain() if fault.job == job]
        for fault in faults:
            fault.asked = True
        for pause in EXPLAIN_PAUSES:
            await asyncio.sleep(pause)
            with suppress(RefusedError, UnreachableError):
                # This bypasses the shared answers, which may be older than the fault.
                await self._incidents(job)
            if not any(fault.is_incomplete for fault in faults):
                return

    async def _catch_up(self, job: str) -> None:
        try:
            snapshot = await self._lighthouse.ask(partial(SnapshotRequest, job=job), Snapshot, TIMEOUT)
        except (RefusedError, UnreachableError):
            return  # The next beat shows whether events are still missing.
        self.faults.catch_up(snapshot, self._offset)
        self._announce_change()

    def _announce_change(self) -> None:
        changed, self.changed = self.changed, asyncio.Event()
        changed.set()
