"""The coordinator's shell: its sockets, database commits and timers.

Commits run on a thread, so that an fsync does not delay a failure's event when the daemons share a process. Changes
that come during a commit share the next transaction. Effects keep their order: those after a ``Persist`` wait until it
is durable. The exception is a standalone job, which goes on without its records unless they concern shards.
"""

from __future__ import annotations

import asyncio
import logging
import math
import os
import sqlite3
import time
from collections import deque
from collections.abc import Coroutine, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, nullcontext
from functools import partial
from typing import Any

import zmq
from msgspec.structs import replace

from seamark._base.timers import next_beat
from seamark._protocol.authority import Refusal
from seamark._protocol.keys import Key
from seamark._protocol.messages import (
    BeatAnswer,
    Decisions,
    DecisionsRequest,
    FailureEvent,
    FollowJob,
    ForgetNode,
    Incidents,
    ListLogs,
    LogList,
    LogPiece,
    Message,
    NodeEvents,
    PrepareFailed,
    ReadLog,
    Refused,
    ReportRequest,
    ShardAnswer,
    ShardRequest,
    StatusRequest,
    SubmitJob,
)
from seamark._protocol.sockets import bind, connect, encrypted, make_socket
from seamarkd.common.effects import Send
from seamarkd.common.host_clock import boot_id, this_clock
from seamarkd.common.jobs import ENDED
from seamarkd.coordinator.commit_queue import Change, can_wait, merge_changes, shorten
from seamarkd.coordinator.core import Coordinator
from seamarkd.coordinator.database_queries import DatabaseQueries, Query
from seamarkd.coordinator.measures import measure
from seamarkd.coordinator.model.effects import (
    CopyResult,
    DeleteJob,
    Effect,
    LoadPreviousRun,
    NotifyFollowers,
    Persist,
    ToLighthouse,
    with_clock,
)
from seamarkd.coordinator.model.jobs.job import Job
from seamarkd.coordinator.model.jobs.notes import add_note
from seamarkd.coordinator.model.jobs.record import on_clock
from seamarkd.coordinator.model.jobs.status import status
from seamarkd.coordinator.model.training.accounts import OPEN
from seamarkd.coordinator.previous_run import load_previous_run
from seamarkd.coordinator.shards.records import ShardChanges
from seamarkd.coordinator.storage.account_table import MOST_RECORDS, TIDY_INTERVAL
from seamarkd.coordinator.storage.environment_cleanup import without_old_environment
from seamarkd.coordinator.storage.job_copier import JobCopier
from seamarkd.coordinator.storage.run_histories import RunHistories
from seamarkd.coordinator.storage.store import Store
from seamarkd.errors import DatabaseFileError, LostConnectionError, LostLeadershipError
from seamarkd.metrics.reading import Finish, most_frequent
from seamarkd.runtime.channel import Channel
from seamarkd.runtime.guest_users import Guests
from seamarkd.runtime.key_authentication import Authenticator
from seamarkd.runtime.listener import Listener
from seamarkd.runtime.rejections import Tally, ages, counts
from seamarkd.runtime.unexpected import concerning, sentence, watch
from seamarkd.software import SOFTWARE

log = logging.getLogger(__name__)

FOLLOWER_INTERVAL = 0.1
"""Minimum of seconds between two status messages to followers."""
TICK = 1.0
SHORTEST_TICK = 0.02
COMMIT_RETRY = 1.0
STOP_POLL = 0.05
END_PATIENCE = 5.0
"""Seconds after an unexpected exception until the followers of a job that it ends are told in any case."""
REPORT_INTERVAL = 3.0
"""Seconds for which further report requests reuse the stored accounts instead of saving them again."""
SHORTEN_FROM = 1_000
"""Number of effects waiting for a commit from which the queue is shortened."""
SHORT_OUTAGE = 30.0
"""Seconds without the database server after which new jobs are refused. Until then their submissions get no answer, so
that the commands repeat them."""
UNSTORED = (
    "the job's state and restarts can't be recorded for seamark status and seamark why. The job goes on, and they are "
    "written if that works again before it ends"
)
UNCOMMITTED = (BeatAnswer, Decisions, Incidents, ListLogs, LogList, LogPiece, NodeEvents, ReadLog, Refused)
"""Messages that don't depend on a commit. They are sent at once."""


class CoordinatorShell:
    """Runs the coordinator's state machine with real sockets, timers and a database.

    Args:
        context: the process's ZeroMQ context.
        address: of the ROUTER socket for agents and users.
        lighthouse, events: the lighthouse's two addresses.
        database: the durable state, from which jobs are restored.
        authenticator: checks TCP peers and has the key for the lighthouse; None accepts all peers.
        guests: the other users of a shared cluster; None if it is not shared.
        copies: the directory for copies of the database (``coordinator.copies``); empty for none.
    """

    def __init__(
        self,
        context: zmq.Context[Any],
        address: str,
        lighthouse: str,
        events: str,
        database: Store,
        authenticator: Authenticator | None = None,
        guests: Guests | None = None,
        copies: str = "",
    ) -> None:
        self.core = Coordinator(database.epoch)
        now = time.monotonic()
        clock = self._clock = this_clock()
        self.core.cluster.unix_offset = self.core.accounts.unix_offset = clock.unix_offset
        self.core.accounts.boot = boot_id()
        jobs = [on_clock(without_old_environment(record), clock) for record in database.each_job()]
        self.core.restore(now, [(record, database.incidents(record.spec.name)) for record in jobs])
        for job in jobs:
            if job.state not in ENDED:
                self.core.restore_shards(now, job.spec.name, database.shards(job.spec.name))
        self.core.history.restore(database.nodes())
        known = {job.spec.name for job in jobs}
        self.core.accounts.restore(dict(database.accounts(OPEN, OPEN + "\U0010ffff", MOST_RECORDS)), known)
        # Reading a million shards takes a second.
        self.core.restored_at(time.monotonic())
        if database.was_restored:
            self.core.inventory.begin(time.monotonic(), first=database.first_since_restore)
        self._database = database
        self._since = time.monotonic()
        self._loop = asyncio.get_running_loop()
        self._authenticator = authenticator
        key = authenticator.key if authenticator else None
        router = make_socket(context, zmq.ROUTER)
        self._guests = guests
        self._listener = Listener(router, address, key, guests.group if guests else None)
        dealer = make_socket(context, zmq.DEALER)
        connect(dealer, lighthouse, key)
        subscriber = make_socket(context, zmq.SUB)
        subscriber.subscribe(b"")
        connect(subscriber, events, key)
        checked = guests is not None or (authenticator is not None and encrypted(address))
        self._requests = Channel(router, self._on_message, self._refusal if checked else None, signed=checked)
        self._lighthouse = Channel(dealer, self._on_lighthouse, server=lighthouse)
        self._subscription = Channel(subscriber, self._on_lighthouse, server=events)
        self._waiting: deque[Effect] = deque()
        self._unstored: list[Persist | DeleteJob] = []
        """The changes of a standalone job that no effect waits for, and that the next commit tries again."""
        self._has_told_unstored = False
        self._shorten_at = SHORTEN_FROM
        self._refused = ""
        """Why the last commit failed, until one succeeds."""
        self._lost_at = math.inf
        """When the connection to the database server was lost; infinite if it was not."""
        self._committer: asyncio.Task[None] | None = None
        # All database access runs on one thread, because there is one connection.
        self._disk = ThreadPoolExecutor(1, "seamark-manifest")
        self._copier = JobCopier(database, self._disk, self._copied)
        self._backups = database.schedule_backups(self._disk, copies)
        self._histories = RunHistories(database, self._disk, partial(self._save_accounts, all_jobs=True))
        self._tasks: set[asyncio.Task[Any]] = set()
        for job in jobs:
            if job.books and (job.state in ENDED or not job.unconfirmed):
                self._run(self._copier.resume(job))
        self._loading: set[str] = set()
        """Names of jobs whose previous run is being loaded."""
        self._queries = DatabaseQueries(database, self._disk, self._requests.send)
        self._tidied_at = self._reported_at = -math.inf
        """When old accounts were deleted, and when all accounts were stored for a report."""
        self._saving_accounts = asyncio.Lock()
        """Serializes saves of the accounts, so that the records of a failed save can't replace newer ones."""
        self._commits = 0
        self._closing = False
        self._notifying: dict[str, asyncio.TimerHandle] = {}
        self._notified_at = 0.0
        self._timer = self._loop.call_later(TICK, self._tick)

    async def leave(self, patience: float) -> None:
        """Suspends all jobs for a host shutdown, and closes.

        Workers save a checkpoint, and the next coordinator restarts them.

        Results that arrive within ``patience`` seconds are stored.
        """
        self._perform(self.core.suspend(time.monotonic()))
        deadline = time.monotonic() + patience
        while self.core.stopping and time.monotonic() < deadline:
            await asyncio.sleep(STOP_POLL)
        self.core.history.release(time.monotonic())
        await self.close()

    def listen_for_hosts(self, address: str, key: Key) -> None:
        """Also listens on TCP, for every peer that the context's authenticator admits."""
        bind(self._requests.socket, address, key)

    async def close(self) -> None:
        """Commits waiting changes, stops serving, and closes the database."""
        self._timer.cancel()
        self._perform([], retries=True)
        if self._committer is not None:
            self._closing = True
            await self._committer
        await self._copier.close()
        await asyncio.gather(*self._tasks)
        self._write_histories(is_last_chance=True)
        await asyncio.gather(*self._tasks)
        # Nodes may have begun to drain since the last tick. The next coordinator must not take them for lost.
        self.core.history.update(time.monotonic())
        await self._save_nodes()
        await self._save_accounts(all_jobs=True)
        for handle in self._notifying.values():
            handle.cancel()
        self._requests.close()
        self._lighthouse.close()
        self._subscription.close()
        await self._backups.close()
        self._disk.shutdown()
        self._database.close()

    def failed(self, job: str, why: str) -> None:
        """Aborts the job starts affected by an unexpected exception in this process (``runtime/unexpected.py``)."""
        jobs = self.core.jobs
        first_starts = [name for name, job in jobs.items() if job.generation <= 0 and job.state != "PENDING"]
        for name in jobs.keys() & ([job] if job else first_starts):
            if jobs[name].state in ("STOPPING", *ENDED):
                continue
            self._loop.call_later(END_PATIENCE, self._give_up, jobs[name], why, list(jobs[name].followers))
            self._perform(self.core.handle(time.monotonic(), b"", PrepareFailed(0, name, why, unexpected=True)))

    def _give_up(self, job: Job, why: str, followers: list[bytes]) -> None:
        """Sends an unexpected exception's message directly to the followers of the job that it has failed.

        Its cause may also keep the coordinator from ending the job normally, or from reporting that.
        """
        if job.ending.result == why:
            for route in followers:
                self._requests.send(Refused(0, "BAD_REQUEST", why, job.spec.name), route)

    @contextmanager
    def _refusing(self, route: bytes, request: SubmitJob) -> Iterator[None]:
        """Refuses a submission that raises an exception: there may be no job yet that could end with the error."""
        try:
            with concerning(request.spec.name):
                yield
        except Exception as error:
            self._requests.send(Refused(request.request, "BAD_REQUEST", sentence("the coordinator", error)), route)
            raise

    def _refusal(self, user: str, message: Message) -> Refusal | None:
        authority = self._guests or self._authenticator
        assert authority is not None
        return authority.refusal("coordinator", user, message, self.core.foreign)

    def measure(self) -> Finish:
        """The values of the coordinator's metrics."""
        reading = measure(self.core, time.monotonic())
        rejected = counts(self._tallies())
        return lambda: {**reading, "seamark_rejected_messages_total": most_frequent(rejected)}

    def _tallies(self) -> list[Tally]:
        return [
            self._requests.dropped,
            self._requests.refused,
            *([self._authenticator.refused] if self._authenticator else []),
        ]

    def _on_message(self, route: bytes, message: Message) -> None:
        if isinstance(message, StatusRequest):
            known = self.core.status(time.monotonic(), message.request)
            status = replace(
                known,
                software=SOFTWARE,
                pid=os.getpid(),
                uptime=time.monotonic() - self._since,
                trouble=known.trouble or self._backups.trouble,
                commits=self._commits,
                dropped=counts(self._tallies()),
                dropped_ago=ages(time.monotonic(), self._tallies()),
            )
            self._requests.send(status, route)
            return
        if isinstance(message, ReportRequest):
            self._run(self._report(route, message))
            return
        if isinstance(message, FollowJob) and message.is_recording and message.job in self.core.jobs:
            self._histories.recorded_by_command(time.monotonic(), self.core.jobs[message.job])
        in_memory = isinstance(message, DecisionsRequest) and self._has_shards(message.job)
        if isinstance(message, Query) and not in_memory:
            self._queries.add(route, message)
            self._run(self._queries.run())
            return
        if self._refused and isinstance(message, ShardRequest):
            # Nothing can be stored now. The consumer repeats its request, so it need not be kept.
            wait = ShardAnswer(message.request, message.job, message.consumer, "wait", reason=self._refused)
            self._requests.send(wait, route)
            return
        if self._refused and isinstance(message, SubmitJob) and self._is_short_outage():
            return
        guest = self._guests.name(self._requests.sender_address) if self._guests else ""
        with self._refusing(route, message) if isinstance(message, SubmitJob) else nullcontext():
            effects = self.core.handle(time.monotonic(), route, message, guest)
        if isinstance(message, ForgetNode):
            self._run(self._forget_node(route, message, effects))
        else:
            self._perform(effects)

    def _run(self, work: Coroutine[Any, Any, object]) -> asyncio.Task[object]:
        task = self._loop.create_task(work)
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)
        return task

    def _has_shards(self, name: str) -> bool:
        """Whether a job's decisions are in memory. Those of a job that ended before this start are not."""
        job = self.core.jobs.get(name)
        return job is None or job.shards is not None or job.state not in ENDED

    async def _load_previous_run(self, route: bytes, request: SubmitJob, guest: str) -> None:
        with self._refusing(route, request):
            await self._load_and_begin(route, request, guest)

    async def _load_and_begin(self, route: bytes, request: SubmitJob, guest: str) -> None:
        try:
            earlier = await load_previous_run(self._database, self._disk, request)
        except (LostConnectionError, LostLeadershipError) as error:
            log.warning("the submission of job %s has to wait: %s", request.spec.name, error)
            self._lost_at = min(self._lost_at, time.monotonic())
            if not self._is_short_outage():
                self._requests.send(Refused(request.request, "READ_ONLY", f"no new jobs now: {error}"), route)
            return
        except (DatabaseFileError, OSError, sqlite3.Error) as error:
            self._requests.send(Refused(request.request, "BAD_REQUEST", str(error)), route)
            return
        finally:
            self._loading.discard(request.spec.name)
        if self._refused and self._is_short_outage():
            return  # the server is back, and the next commit will show it
        self._lost_at = math.inf
        self._perform(self.core.begin(time.monotonic(), route, request, earlier, guest))

    def _is_short_outage(self) -> bool:
        return self._lost_at <= time.monotonic() < self._lost_at + SHORT_OUTAGE

    def _copied(self, result: CopyResult) -> None:
        self._perform(self.core.copied(time.monotonic(), result))

    async def _forget_node(self, route: bytes, request: ForgetNode, effects: list[Effect]) -> None:
        """Stores the removal of a node, and answers the request only afterwards."""
        error = await self._save_nodes()
        self._perform([Send(route, Refused(request.request, "READ_ONLY", error))] if error else effects)

    async def _save_nodes(self) -> str:
        """Writes the records of nodes that have changed. Returns an error, or an empty text."""
        changed = self.core.history.take_unsaved()
        if changed:
            try:
                await self._loop.run_in_executor(self._disk, self._database.save_nodes, changed)
            except DatabaseFileError as error:
                self.core.history.not_saved(changed)
                log.error("the states of nodes are not stored yet: %s", error)
                return str(error)
        return ""

    async def _save_accounts(self, *, all_jobs: bool = False) -> None:
        """Writes the accounts that are due, or those of all jobs."""
        async with self._saving_accounts:
            now = time.monotonic()
            records = self.core.accounts.take_unsaved(now, all_jobs=all_jobs)
            if not records:
                return
            tidy = now - self._tidied_at >= TIDY_INTERVAL
            save = partial(self._database.save_accounts, records, time.time(), tidy=tidy)
            try:
                await self._loop.run_in_executor(self._disk, save)
                self._tidied_at = now if tidy else self._tidied_at
            except Exception as error:
                self.core.accounts.not_saved(records)
                unexpected = None if isinstance(error, DatabaseFileError) else error
                level = logging.ERROR if unexpected or self.core.cluster.outlives_job else logging.INFO
                log.log(level, "the accounts are not stored yet: %s", error, exc_info=unexpected)

    async def _report(self, route: bytes, request: ReportRequest) -> None:
        now = time.monotonic()
        if not request.after and not self.core.cluster.trouble and now - self._reported_at >= REPORT_INTERVAL:
            self._reported_at = now
            await self._save_accounts(all_jobs=True)
        self._queries.add(route, request)
        await self._queries.run()

    def _on_lighthouse(self, topic: bytes, message: Message) -> None:
        if isinstance(message, FailureEvent):
            # The rank has sent its own report first. Without it, another shard of the rank would count as failed, too.
            self._requests.catch_up()
        self._perform(self.core.from_lighthouse(time.monotonic(), message))

    def _tick(self) -> None:
        now = time.monotonic()
        at = next_beat(now, TICK)
        try:
            self._do_due()
            due = self.core.due()
            at = at if due is None else min(at, max(due, now + SHORTEST_TICK))
        finally:
            # Also after an exception: the deadlines of all jobs depend on the ticks.
            self._timer = self._loop.call_at(at, self._tick)

    def _do_due(self) -> None:
        self._listener.restore()
        self.core.cluster.trouble = self._refused or self._database.trouble()
        now = time.monotonic()
        self._clock = replace(self._clock, unix_offset=time.time() - now)
        self.core.cluster.unix_offset = self.core.accounts.unix_offset = self._clock.unix_offset
        self._perform(self.core.tick(now), retries=True)
        if self.core.history.has_unsaved and not self.core.cluster.trouble:
            self._run(self._save_nodes())
        if self.core.accounts.is_due(now) and not self.core.cluster.trouble and not self._saving_accounts.locked():
            self._run(self._save_accounts())
        self._backups.start_if_due()
        self._write_histories()

    def _write_histories(self, *, is_last_chance: bool = False) -> None:
        # Any other coordinator runs inside the command that records its job.
        if self.core.cluster.account:
            jobs = self.core.jobs.values()
            for entry in self._histories.take_due(time.monotonic(), jobs, is_last_chance=is_last_chance):
                self._run(self._histories.write(entry))

    def _perform(self, effects: list[Effect], *, retries: bool = False) -> None:
        """Carries out ``effects`` in order. With ``retries``, changes that could not be stored are tried again."""
        if self.core.history.is_urgent and not self.core.cluster.trouble:
            self._run(self._save_nodes())
        for effect in effects:
            if isinstance(effect, Send) and isinstance(effect.message, UNCOMMITTED):
                self._send(effect)
            else:
                self._waiting.append(effect)
        if len(self._waiting) >= self._shorten_at:
            self._shorten_queue()
        if self._committer is None or self._committer.done():
            self._send_ready()
            if self._waiting or (retries and self._unstored):
                self._committer = self._loop.create_task(self._commit())
                watch(self._committer)

    def _shorten_queue(self) -> None:
        self._waiting = deque(shorten(self._waiting))
        self._shorten_at = max(SHORTEN_FROM, 2 * len(self._waiting))

    def _send_ready(self) -> None:
        while self._waiting and not isinstance(self._waiting[0], Change):
            self._send(self._waiting.popleft())

    def _send(self, effect: Effect) -> None:
        match effect:
            case Send(to, message):
                self._requests.send(message, to)
            case ToLighthouse(message):
                self._lighthouse.send(message)
            case NotifyFollowers(job):
                if job not in self._notifying:
                    at = self._notified_at + FOLLOWER_INTERVAL
                    self._notifying[job] = self._loop.call_at(at, self._notify_followers, job)
            case LoadPreviousRun(route, request, guest):
                # A repeated request needs no second load.
                if request.spec.name not in self._loading:
                    self._loading.add(request.spec.name)
                    watch(self._run(self._load_previous_run(route, request, guest)), request.spec.name)
            case Persist() | DeleteJob() | ShardChanges():
                raise AssertionError("a database change is committed, not sent")

    async def _commit(self) -> None:
        while True:
            changes = [*self._unstored, *(effect for effect in self._waiting if isinstance(effect, Change))]
            (batch, records), self._unstored = merge_changes(changes), []
            sends = deque[Effect](effect for effect in self._waiting if not isinstance(effect, Change))
            self._waiting.clear()
            batch = [with_clock(effect, self._clock) for effect in batch]
            began = time.monotonic()
            try:
                await self._loop.run_in_executor(self._disk, self._database.commit, batch, records)
            except Exception as error:
                # After any error, the changes are kept, and no message that depends on them is sent.
                self._refused = self.core.cluster.trouble = self._database.trouble() or str(error)
                if isinstance(error, LostConnectionError):
                    self._lost_at = min(self._lost_at, time.monotonic())
                unexpected = None if isinstance(error, DatabaseFileError) else error
                self.core.cluster.counts.failed_commits += 1
                if unexpected is None and not self.core.cluster.outlives_job and can_wait(batch, records):
                    self._unstored = batch
                    self._tell_unstored(error)
                    if self._release(sends):
                        continue
                    return
                log.error("can't write to the database, next try in %g s: %s", COMMIT_RETRY, error, exc_info=unexpected)
                if self._closing:
                    return
                # Effects that came meanwhile follow those that failed.
                self._waiting.extendleft(reversed([*batch, *records, *sends]))
                self._shorten_queue()
                if unexpected is not None:
                    self.failed("", sentence("the coordinator", error))
                await asyncio.sleep(COMMIT_RETRY)
                continue
            self._commits += 1
            self._lost_at = math.inf
            self.core.cluster.counts.commits.add(time.monotonic() - began)
            self._copy_changed(batch, records)
            self._backups.start_if_due()
            if self._refused:
                self._refused = ""
                self.core.cluster.trouble = self._database.trouble()
            if not self._release(sends):
                return

    def _release(self, sends: deque[Effect]) -> bool:
        """Sends the effects that have waited for a commit. Returns whether others wait for the next one."""
        while sends:
            self._send(sends.popleft())
        self._send_ready()
        return bool(self._waiting)

    def _tell_unstored(self, error: Exception) -> None:
        if not self._has_told_unstored:
            self._has_told_unstored = True
            for job in self.core.jobs.values():
                add_note(job.texts.notes, f"{UNSTORED} ({error})")
                self._waiting.extend(self.core.cluster.notify_followers(job))

    def _copy_changed(self, batch: list[Persist | DeleteJob], records: list[ShardChanges]) -> None:
        """Copies jobs with ``--books`` whose data have changed."""
        kept = {
            effect.record.spec.name: effect.record
            for effect in batch
            if isinstance(effect, Persist) and effect.record.books
        }
        for name, record in kept.items():
            self._copier.changed(name, ended=record.state in ENDED)
        for name in {record.job for record in records} - kept.keys():
            job = self.core.jobs.get(name)
            if job is not None and job.data.books:
                self._copier.changed(name, ended=False)

    def _notify_followers(self, name: str) -> None:
        self._notifying.pop(name, None)
        self._notified_at = self._loop.time()
        job = self.core.jobs.get(name)
        if job is not None:
            current = status(job, time.monotonic())
            for route in job.followers:
                self._requests.send(current, route)
