"""While the database takes no commit, the queue of effects stays bounded, and no change is lost.

Also what a restarted coordinator reads from its database.
"""

from __future__ import annotations

import asyncio
import math
import threading
import time
from collections.abc import AsyncIterator, Callable, Mapping
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import pytest
import zmq
from msgspec.structs import replace

from seamark._protocol.codec import decode, encode
from seamark._protocol.messages import (
    Acknowledged,
    Beat,
    BeatAnswer,
    CompleteShard,
    CoordinatorStatus,
    Dataset,
    Datasets,
    DatasetsRequest,
    Decisions,
    DecisionsRequest,
    FailShard,
    FollowJob,
    JobStatus,
    LeaseShard,
    Message,
    NodeHello,
    OpenShards,
    Refused,
    Report,
    ReportRequest,
    ShardAnswer,
    ShardRequest,
    ShardsPage,
    ShardsRequest,
    SharedState,
    SnapshotRequest,
    StatusRequest,
    StopJob,
    StopWorkers,
    StoreAddress,
    StoreReady,
    SubmitJob,
    Welcome,
    WorkersStopped,
    WorkerStarted,
)
from seamarkd.common.effects import Send
from seamarkd.coordinator import database_queries
from seamarkd.coordinator.commit_queue import MAX_ANSWERS, shorten
from seamarkd.coordinator.model.cluster import NODE_SILENT
from seamarkd.coordinator.model.effects import NotifyFollowers, ToLighthouse
from seamarkd.coordinator.model.training.accounts import OPEN
from seamarkd.coordinator.shards.records import SavedShards, ShardChanges
from seamarkd.coordinator.shell import SHORTEN_FROM, CoordinatorShell
from seamarkd.coordinator.storage.sqlite import Database
from seamarkd.coordinator.storage.store import Store
from seamarkd.errors import DatabaseFileError
from support.coordinator_stores import lead
from support.job_specs import job_spec
from support.postgres_server import PostgresServer, postgres_server
from support.standalone import until

REPEATS = 3 * SHORTEN_FROM


def wait(consumer: str, request: int) -> ShardAnswer:
    return ShardAnswer(request, "job", consumer, "wait")


def test_only_the_last_of_repeated_answers_and_orders_is_kept() -> None:
    effects = [
        Send(b"n", wait("a", 1)),
        Send(b"n", wait("b", 1)),
        ToLighthouse(SnapshotRequest(1, "job")),
        NotifyFollowers("job"),
        Send(b"n", wait("a", 2)),
        ToLighthouse(SnapshotRequest(2, "job")),
        NotifyFollowers("job"),
    ]
    assert shorten(effects) == [effects[1], *effects[4:]]


def test_distinct_messages_are_all_kept_in_their_order() -> None:
    effects = [
        Send(b"n", Acknowledged(1)),
        Send(b"m", Acknowledged(1)),
        Send(b"n", Acknowledged(2)),
        Send(b"n", StopWorkers(3, "job", 1, 10.0, final=False)),
        Send(b"n", StopWorkers(4, "job", 2, 10.0, final=True)),
        Send(b"n", StopWorkers(4, "other", 2, 10.0, final=True)),
    ]
    assert shorten(effects) == effects
    assert shorten([*effects, effects[0]]) == [*effects[1:], effects[0]]


def test_merged_changes_come_before_the_messages_that_wait_for_them() -> None:
    first, second = (ShardChanges("job", {}, {}, {}, {number: None}) for number in (1, 2))  # type: ignore[dict-item]
    answer = Send(b"n", wait("a", 1))
    assert shorten([first, answer, second]) == [first.followed_by(second), answer]


def test_the_oldest_answers_are_dropped_when_there_are_too_many() -> None:
    answers = [Send(b"%d" % number, Acknowledged(1)) for number in range(MAX_ANSWERS + 5)]
    order = Send(b"n", StopWorkers(3, "job", 1, 10.0, final=False))
    assert shorten([order, *answers]) == [order, *answers[5:]]


# --- with a shell ------------------------------------------------------------------------------------------


class Bench:
    """A coordinator that serves one node, and the sockets of the node and of a user."""

    def __init__(self, home: Path, open_database: Callable[[Path], Store] = Database) -> None:
        self.path = home / "m.db"
        self.database = open_database(self.path)
        self._context: zmq.Context[Any] = zmq.Context()
        address = f"ipc://{home}/c"
        self.shell = CoordinatorShell(self._context, address, f"ipc://{home}/l", f"ipc://{home}/e", self.database)
        self.node, self.user = self._peer(address), self._peer(address)

    def _peer(self, address: str) -> zmq.Socket[Any]:
        socket = self._context.socket(zmq.DEALER)
        socket.connect(address)
        return socket

    async def ask[T: Message](self, socket: zmq.Socket[Any], message: Message, kind: type[T], /, **fields: object) -> T:
        """The next answer of this kind in which the fields are so."""
        socket.send_multipart(encode(message))
        return await self.hear(socket, kind, **fields)

    async def hear[T: Message](self, socket: zmq.Socket[Any], kind: type[T], /, **fields: object) -> T:
        until = time.monotonic() + 30.0
        while time.monotonic() < until:
            if not socket.poll(0):
                await asyncio.sleep(0.001)
                continue
            message = decode(socket.recv_multipart())
            if isinstance(message, kind) and all(getattr(message, name) == value for name, value in fields.items()):
                return message
        raise AssertionError(f"no {kind.__name__} with {fields}")

    async def begin(self) -> None:
        """A job runs with one worker, who has a lease."""
        await self.ask(self.node, NodeHello("n", "i", "ipc:///a", 1), Message)
        await self.ask(self.user, SubmitJob(1, job_spec(), "once"), JobStatus)
        job = self.shell.core.jobs["job"]
        store = StoreAddress("127.0.0.1", 20002, "s0")
        self.node.send_multipart(encode(StoreReady(job.ranks.request, "job", "127.0.0.1", 20000, store)))
        await until(lambda: job.generation == 0, "the job to run")
        await self.ask(self.node, WorkerStarted(7, "job", 0, "job/0", "w", 100, 0.0, "", "n"), Acknowledged, request=7)
        await self.shards(OpenShards, 1, spec=Dataset("d", 8, 1))
        assert (await self.shards(LeaseShard, 2)).lease is not None

    async def shards(self, kind: type[ShardRequest], request: int, /, **fields: Any) -> ShardAnswer:
        asked = kind(request, "job", "job/0", "w#d/0", "d", **fields)
        return await self.ask(self.node, asked, ShardAnswer, request=request)


@asynccontextmanager
async def begun(home: Path, open_database: Callable[[Path], Store] = Database) -> AsyncIterator[Bench]:
    async with served(home, open_database) as bench:
        await bench.begin()
        yield bench


@asynccontextmanager
async def served(home: Path, open_database: Callable[[Path], Store] = Database) -> AsyncIterator[Bench]:
    bench = Bench(home, open_database)
    try:
        yield bench
    finally:
        await bench.shell.close()
        bench.node.close(0)
        bench.user.close(0)
        bench._context.term()


@pytest.fixture
def home(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return tmp_path_factory.mktemp("b")


def test_the_queue_stays_bounded_while_commits_fail_and_is_answered_afterwards(home: Path) -> None:
    asyncio.run(_refusing(home))


async def _refusing(home: Path) -> None:
    async with begun(home) as bench:
        lease = bench.shell.core.jobs["job"].shards._ledgers["d"]._leases.get(0)  # type: ignore[union-attr]
        assert lease is not None
        # SQLite's own refusal, at every write from here on.
        bench.database._connection.execute("PRAGMA query_only = ON")
        complete = CompleteShard(3, "job", "job/0", "w#d/0", "d", 0, lease.lease_id, "digest")
        bench.node.send_multipart(encode(complete))
        await until(lambda: bool(bench.shell._refused), "a refusal")
        assert "make it and its directory writable" in bench.shell.core.cluster.trouble
        answers = 0
        for number in range(REPEATS):
            for message in (Beat("n", "i", number), complete, SharedState("job", "job/0", "w", number + 1, "{}")):
                bench.node.send_multipart(encode(message))
            bench.user.send_multipart(encode(FollowJob(number + 2, "job")))
            if number % 50 == 49:
                await bench.hear(bench.node, BeatAnswer, sequence=number)
                answers += 1
            assert len(bench.shell._waiting) <= 2 * SHORTEN_FROM
        assert answers == REPEATS // 50
        held = await bench.ask(bench.node, complete, ShardAnswer, request=3)
        assert (held.kind, held.reason) == ("wait", bench.shell.core.cluster.trouble)
        found = await bench.ask(bench.user, DatasetsRequest(REPEATS + 5, "job"), Datasets)
        assert [dataset.name for dataset in found.datasets] == ["d"]
        refused = await bench.ask(bench.user, SubmitJob(REPEATS + 6, job_spec("other"), "other"), Refused)
        assert "no new jobs now" in refused.reason
        assert [entry.state for entry in bench.database.page(_number(bench), 0, 10)] == ["LEASED"]
        bench.database._connection.execute("PRAGMA query_only = OFF")
        assert (await bench.hear(bench.node, ShardAnswer, kind="recorded")).request == 3
        assert [entry.state for entry in bench.database.page(_number(bench), 0, 10)] == ["DONE"]
        bench.node.send_multipart(encode(LeaseShard(4, "job", "job/0", "w#d/0", "d")))
        assert (await bench.hear(bench.node, ShardAnswer, kind="leased")).request == 4


def test_a_commit_that_has_failed_replaces_no_change_that_came_meanwhile(home: Path) -> None:
    fails, go_on = threading.Event(), threading.Event()

    class Failing(Database):
        def commit(self, *changes: Any) -> None:
            if fails.is_set():
                fails.clear()
                assert go_on.wait(30.0)
                raise DatabaseFileError("the disk is full")
            super().commit(*changes)

    async def scenario() -> None:
        async with begun(home, Failing) as bench:
            leases, asker = bench.shell.core.jobs["job"].shards._ledgers["d"]._leases, ("job", "job/0", "w#d/0", "d")
            await bench.ask(bench.node, CompleteShard(3, *asker, 0, leases.get(0).lease_id, "sum"), ShardAnswer)
            fails.set()
            bench.node.send_multipart(encode(LeaseShard(4, *asker)))
            await until(lambda: not fails.is_set(), "the commit of the lease")
            bench.node.send_multipart(encode(CompleteShard(5, *asker, 1, leases.get(1).lease_id, "sum")))
            await until(lambda: bool(bench.shell._waiting), "the completion")
            go_on.set()
            await bench.hear(bench.node, ShardAnswer, kind="recorded", request=5)
            assert [entry.state for entry in bench.database.page(_number(bench), 0, 10)] == ["DONE", "DONE"]

    asyncio.run(scenario())


def _number(bench: Bench) -> int:
    ((number, _),) = bench.database.datasets("job")
    return number


def test_waiting_queries_are_bounded_and_a_dropped_one_can_be_repeated(
    home: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(database_queries, "MAX_WAITING", 3)
    asyncio.run(_asking(home))


async def _asking(home: Path) -> None:
    async with begun(home) as bench:
        busy = threading.Event()
        # This blocks the database's only thread, as a slow commit does.
        bench.shell._disk.submit(busy.wait, 30.0)
        try:
            for number in range(20):
                bench.user.send_multipart(encode(_page(number)))
            # This request needs no database, so its answer shows that all queries have arrived.
            await bench.ask(bench.user, FollowJob(100, "job"), JobStatus, request=100)
            assert len(bench.shell._queries.waiting) <= 3
        finally:
            busy.set()
        await until(lambda: not bench.shell._queries.waiting, "the queries to end")
        await bench.ask(bench.user, _page(19), ShardsPage, consumer="c19")


def _page(number: int) -> ShardsRequest:
    return ShardsRequest(number, "job", "d", 0, 10, f"c{number}")


@pytest.mark.parametrize("trouble", ["", "the disk is full"])
def test_reports_store_the_accounts_at_most_every_few_seconds(home: Path, trouble: str) -> None:
    asyncio.run(_reporting(home, trouble))


async def _reporting(home: Path, trouble: str) -> None:
    saves = []

    class Counting(Database):
        def save_accounts(self, records: Mapping[str, bytes | None], unix: float, *, tidy: bool = True) -> None:
            saves.append(tidy)
            super().save_accounts(records, unix, tidy=tidy)

    async with begun(home, Counting) as bench:
        # From here on, only reports store accounts.
        bench.shell._timer.cancel()
        await asyncio.gather(*bench.shell._tasks)
        before = len(saves)
        bench.shell.core.cluster.trouble = trouble
        for number in range(5):
            report = await bench.ask(bench.user, ReportRequest(number), Report, request=number)
        assert len(saves) - before == (0 if trouble else 1)
        assert trouble or [account.job for account in report.times] == ["job"]
    assert saves.count(True) == 1


def test_accounts_that_were_not_stored_replace_no_newer_ones(home: Path) -> None:
    asyncio.run(_overtaken(home))


async def _overtaken(home: Path) -> None:
    fails, go_on = threading.Event(), threading.Event()

    class Failing(Database):
        def save_accounts(self, records: Mapping[str, bytes | None], unix: float, *, tidy: bool = True) -> None:
            if fails.is_set():
                fails.clear()
                assert go_on.wait(30.0)
                raise DatabaseFileError("the disk is full")
            super().save_accounts(records, unix, tidy=tidy)

    async with begun(home, Failing) as bench:
        shell, core = bench.shell, bench.shell.core
        shell._timer.cancel()
        await asyncio.gather(*shell._tasks)
        fails.set()
        first = asyncio.create_task(shell._save_accounts(all_jobs=True))
        await until(lambda: not fails.is_set(), "the first save")
        core.handle(time.monotonic(), b"", StopJob(5, "job", "enough"))
        core.handle(time.monotonic(), core.nodes["n"].route, WorkersStopped(core.jobs["job"].ranks.request, "job", 0))
        assert core.jobs["job"].state == "CANCELLED"
        second = asyncio.create_task(shell._save_accounts())
        await asyncio.sleep(0)
        go_on.set()
        await asyncio.gather(first, second)
        await shell._save_accounts(all_jobs=True)
        assert bench.database.accounts(OPEN, "~", 10) == [], "the job has ended"
        assert bench.database.accounts("", OPEN, 10)


# --- after a restart ---------------------------------------------------------------------------------------


def test_data_sets_and_decisions_of_an_ended_job_are_known_after_a_restart(home: Path) -> None:
    asyncio.run(_ended(home))


async def _ended(home: Path) -> None:
    async with begun(home) as bench:
        lease = (await bench.shards(LeaseShard, 3)).lease
        assert lease is not None
        fail = {"shard": 0, "lease_id": lease.lease_id, "batch": 0, "kind": "transient", "text": "why"}
        assert (await bench.shards(FailShard, 4, **fail)).kind == "recorded"
        await bench.ask(bench.user, StopJob(5, "job", "enough"), JobStatus, request=5)
        job = bench.shell.core.jobs["job"]
        bench.node.send_multipart(encode(WorkersStopped(job.ranks.request, "job", 0)))
        await bench.hear(bench.user, JobStatus, state="CANCELLED")
        before = [await _known(bench), *(await _decided(bench))]
    async with served(home) as bench:
        assert [await _known(bench), *(await _decided(bench))] == before
    assert [(dataset.name, dataset.total, dataset.leased) for dataset in before[0]] == [("d", 8, 0)]
    assert [(decision.kind, decision.batch) for decision in before[1:]] == [("transient", 0)]


async def _known(bench: Bench) -> list[Any]:
    return (await bench.ask(bench.user, FollowJob(50, "job"), JobStatus, request=50)).datasets


async def _decided(bench: Bench) -> list[Any]:
    return (await bench.ask(bench.user, DecisionsRequest(51, "job"), Decisions, request=51)).decisions


def test_a_node_that_leaves_just_before_the_coordinator_ends_is_not_lost(home: Path) -> None:
    """As on a head with an agent that shuts down, when a standby takes over."""
    asyncio.run(_leaving(home))
    with Database(home / "m.db") as database:
        assert (database.nodes()["n"].state, database.nodes()["n"].reason) == ("drained", "reboot")


async def _leaving(home: Path) -> None:
    async with served(home) as bench:
        hello = NodeHello("n", "i", "ipc:///a", 1)
        await bench.ask(bench.node, hello, Welcome)
        bench.shell.core.history.update(time.monotonic())
        bench.shell._timer.cancel()
        await bench.ask(bench.node, replace(hello, draining="reboot"), Welcome)


def test_what_happens_while_the_database_server_is_away_is_stored_later(home: Path) -> None:
    with postgres_server() as server:
        lead(server.url, 1)
        asyncio.run(_away(home, server))


async def _away(home: Path, server: PostgresServer) -> None:
    from seamarkd.coordinator.storage.postgres.database import PostgresDatabase

    async with begun(home, lambda _: PostgresDatabase(server.url, 1)) as bench:
        lease = bench.shell.core.jobs["job"].shards._ledgers["d"]._leases[0]  # type: ignore[union-attr]
        server.kill()
        # With copies, the coordinator asks the database for a previous run.
        submit = SubmitJob(20, job_spec("other"), "other", books=str(bench.path.parent))
        bench.user.send_multipart(encode(submit))
        await until(lambda: bench.shell._lost_at < math.inf, "a question without an answer")
        complete = CompleteShard(3, "job", "job/0", "w#d/0", "d", 0, lease.lease_id, "digest")
        bench.node.send_multipart(encode(complete))
        await until(lambda: bool(bench.shell._refused), "a refusal")
        assert f"PostgreSQL at 127.0.0.1:{server.port}: " in bench.shell.core.cluster.trouble
        assert (await bench.shards(LeaseShard, 4)).kind == "wait"
        bench.user.send_multipart(encode(submit))
        bench.user.send_multipart(encode(StatusRequest(21)))
        while not isinstance(answer := await bench.hear(bench.user, Message), CoordinatorStatus):
            assert not isinstance(answer, Refused), "the command would not ask again"
        server.start()
        await bench.hear(bench.node, ShardAnswer, request=3, kind="recorded")
        assert (await bench.ask(bench.user, submit, JobStatus, request=20)).job == "other"
        assert not bench.shell.core.cluster.trouble
        page = await bench.ask(bench.user, ShardsRequest(9, "job", "d", 0, 10), ShardsPage)
        assert [entry.state for entry in page.entries] == ["DONE"]


class SlowDatabase(Database):
    """Records when the shards were read, which takes longest at a start."""

    read_at = 0.0

    def shards(self, job: str) -> SavedShards:
        found = super().shards(job)
        SlowDatabase.read_at = time.monotonic()
        return found


def test_the_timeout_of_nodes_begins_when_the_database_has_been_read(home: Path) -> None:
    """Millions of shards take seconds to read. A node can't be heard meanwhile, and must not lose its leases."""
    asyncio.run(_settling(home))


async def _settling(home: Path) -> None:
    async with begun(home):
        pass
    async with served(home, SlowDatabase) as bench:
        assert SlowDatabase.read_at > 0.0
        # If the timeout had begun before the reading, the node would count as lost now.
        bench.shell.core.tick(SlowDatabase.read_at + NODE_SILENT)
        shards = bench.shell.core.jobs["job"].shards
        assert shards is not None
        assert shards.status()[0].leased == 1
        bench.shell.core.tick(time.monotonic() + NODE_SILENT)
        assert shards.status()[0].leased == 0


def test_a_coordinator_that_leaves_serves_until_its_workers_have_stopped(home: Path) -> None:
    asyncio.run(_leaving_with_workers(home))


async def _leaving_with_workers(home: Path) -> None:
    bench = Bench(home)
    with bench._context, bench.node, bench.user:
        await bench.begin()
        leaving = asyncio.create_task(bench.shell.leave(60.0))
        order = await bench.hear(bench.node, StopWorkers)
        bench.node.send_multipart(encode(WorkersStopped(order.request, "job", 0)))
        await leaving
    assert bench.shell.core.jobs["job"].state == "PENDING"


def test_an_exception_that_names_no_job_ends_only_first_starts(home: Path) -> None:
    asyncio.run(_failing(home))


async def _failing(home: Path) -> None:
    async with served(home) as bench:
        core, now = bench.shell.core, time.monotonic()
        core.handle(now, b"n", NodeHello("n", "i", "ipc:///a", 2))
        for name in ("first", "restarted", "waiting"):
            core.begin(now, b"user", SubmitJob(1, job_spec(name), name), None)
        core.jobs["restarted"].generation = 1
        bench.shell.failed("", "a bug")
        assert [job.state for job in core.jobs.values()] == ["STOPPING", "STARTING", "PENDING"]
        bench.shell.failed("restarted", "another bug")
        assert [job.state for job in core.jobs.values()] == ["STOPPING", "RESTARTING", "PENDING"]
