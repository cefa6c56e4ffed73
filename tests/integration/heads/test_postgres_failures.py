"""The coordinator's store in PostgreSQL while connections break, the server is killed, and another head takes over."""

from __future__ import annotations

import os
import random
import signal
import subprocess
import sys
import threading
import time
from collections.abc import Iterator, Sequence
from contextlib import closing

import psycopg
import pytest
from msgspec.structs import replace

from seamark._protocol.messages import Dataset, StoreAddress
from seamarkd.coordinator.model.effects import Persist
from seamarkd.coordinator.model.jobs.record import JobRecord
from seamarkd.coordinator.shards.ledger import ShardRow, ShardState
from seamarkd.coordinator.shards.records import ShardChanges
from seamarkd.coordinator.storage.postgres.changes import Statement
from seamarkd.coordinator.storage.postgres.connection import LEADS, PostgresConnection
from seamarkd.coordinator.storage.postgres.database import PostgresDatabase
from seamarkd.errors import DatabaseFileError, LostLeadershipError
from support.coordinator_stores import lead
from support.cut_connections import Cut, Proxy, proxy_to
from support.job_specs import job_spec
from support.postgres_server import PostgresServer, postgres_server
from support.proofs import size

KILLS = size(3, 100)
FREEZES = size(2, 10)
DATASET = ShardChanges("job", {7: Dataset("d", 10_000_000, 1)})


def record(iteration: int) -> Persist:
    return Persist(JobRecord(job_spec(), "RUNNING", 0, iteration, 0, 0, "", [], StoreAddress(), "", 0, []), ())


def done(*shards: int) -> ShardChanges:
    rows = {(7, one): ShardRow(one, ShardState.DONE, one + 1, "", "job/0", "n", "", b"") for one in shards}
    return ShardChanges("job", {}, rows)


@pytest.fixture
def proxy(postgres: PostgresServer) -> Iterator[Proxy]:
    with proxy_to((postgres.address, postgres.port)) as made:
        yield made


@pytest.fixture
def store(postgres: PostgresServer, postgres_url: str, proxy: Proxy) -> Iterator[PostgresDatabase]:
    """A store that is reached through the proxy."""
    lead(postgres_url, 1)
    with closing(PostgresDatabase(postgres_url.replace(f":{postgres.port}/", f":{proxy.port}/"), 1)) as opened:
        opened.commit([record(0)], [DATASET])
        yield opened


@pytest.mark.parametrize("cut", [Cut.BEFORE_REQUEST, Cut.BEFORE_ANSWER])
def test_a_commit_whose_connection_is_cut_is_repeated(store: PostgresDatabase, proxy: Proxy, cut: Cut) -> None:
    proxy.cut = cut
    store.commit([record(1)], [done(0, 1)])
    assert (proxy.cut, proxy.connections) == (Cut.NEVER, 2)
    assert [one.iteration for one in store.jobs()] == [1]
    assert store.shards("job").datasets[0].done == [(0, 1), (1, 2)]


def test_a_commit_that_arrives_late_does_not_replace_a_newer_one(store: PostgresDatabase, proxy: Proxy) -> None:
    proxy.cut = Cut.BEFORE_REQUEST
    store.commit([record(1)])
    store.commit([record(2)])
    assert b"SM002" in proxy.deliver()
    assert [one.iteration for one in store.jobs()] == [2]


def test_a_copy_of_a_job_is_adopted_although_the_answer_to_each_transaction_is_lost(
    store: PostgresDatabase, proxy: Proxy, monkeypatch: pytest.MonkeyPatch
) -> None:
    kept = replace(record(5).record, books="/books")
    store.commit([Persist(kept, ())], [done(0, 1)])
    made = store.extract("job")
    assert made is not None
    store.commit([Persist(replace(kept, iteration=6), (), fresh=True)])
    assert [one.iteration for one in store.jobs()] == [6]
    write = PostgresConnection.write

    def cut(connection: PostgresConnection, statements: Sequence[Statement]) -> None:
        proxy.cut = Cut.BEFORE_ANSWER
        write(connection, statements)

    monkeypatch.setattr(PostgresConnection, "write", cut)
    store.adopt(*made, 0.0)
    assert proxy.connections == 5
    assert [one.iteration for one in store.jobs()] == [5]
    assert store.shards("job").datasets[0].done == [(0, 1), (1, 2)]


def test_a_coordinator_that_does_not_lead_writes_nothing(postgres_url: str) -> None:
    lead(postgres_url, 1)
    with closing(PostgresDatabase(postgres_url, 1)) as old:
        old.commit([record(1)])
        lead(postgres_url, 2)
        with pytest.raises(LostLeadershipError, match="another head leads"):
            old.commit([record(2)])
        with pytest.raises(LostLeadershipError):
            old.save_nodes({"a": None})
        with closing(PostgresDatabase(postgres_url, 2)) as new:
            assert [one.iteration for one in new.jobs()] == [1]
    with pytest.raises(LostLeadershipError):
        PostgresDatabase(postgres_url, 1)


def test_another_head_waits_for_a_commit_and_a_renewal_does_not(postgres_url: str) -> None:
    lead(postgres_url, 1)
    PostgresDatabase(postgres_url, 1).close()
    with psycopg.connect(postgres_url) as commit, psycopg.connect(postgres_url, autocommit=True) as other:
        commit.execute(LEADS, (1,))
        other.execute("SET lock_timeout = 100")
        other.execute("UPDATE leaders SET expires = clock_timestamp()")
        with pytest.raises(psycopg.errors.LockNotAvailable):
            other.execute("UPDATE leaders SET epoch = 2")


COMMITS = """
import sys
from test_postgres_failures import DATASET, PostgresDatabase, done, record
store = PostgresDatabase(sys.argv[1], 1)
store.commit([record(0)], [DATASET])
print("begun", flush=True)
for number in range(10_000):
    store.commit([record(number)], [done(*range(500 * number, 500 * number + 500))])
"""


@pytest.mark.proof
def test_a_frozen_coordinator_does_not_block_the_next(postgres_url: str) -> None:
    """Its last commit is larger than the buffers of a connection, so it is often cut in the middle."""
    chance = random.Random(0)
    path = os.pathsep.join(sys.path)
    for _ in range(FREEZES):
        lead(postgres_url, 1)
        command = [sys.executable, "-c", COMMITS, postgres_url]
        with subprocess.Popen(command, env=os.environ | {"PYTHONPATH": path}, stdout=subprocess.PIPE) as old:
            try:
                assert old.stdout is not None
                assert old.stdout.readline() == b"begun\n"
                time.sleep(chance.uniform(0.0, 0.1))
                old.send_signal(signal.SIGSTOP)
                with psycopg.connect(postgres_url, autocommit=True) as head:
                    head.execute("SET lock_timeout = '20s'")
                    head.execute("UPDATE leaders SET epoch = 2")
                with closing(PostgresDatabase(postgres_url, 2)) as new:
                    new.commit([record(0)])
                    new.commit([Persist(record(0).record, (), fresh=True)])
            finally:
                old.kill()


@pytest.mark.proof
def test_what_was_acknowledged_is_there_after_the_server_is_killed() -> None:
    """Commits go on as soon as the server runs again. ``kill`` leaves what the kernel has, so no fsync is needed."""
    chance = random.Random(0)
    with postgres_server() as server:
        lead(server.url, 1)
        ended = threading.Event()
        acknowledged: list[int] = []
        refused: list[str] = []

        def work(store: PostgresDatabase) -> None:
            number = 0
            while not ended.is_set():
                try:
                    store.commit([record(number)], [done(*range(5 * number, 5 * number + 5))])
                except DatabaseFileError as error:
                    refused.append(str(error))
                    time.sleep(0.01)
                else:
                    acknowledged.append(number)
                    number += 1

        def reaches(count: int) -> None:
            deadline = time.monotonic() + 60.0
            while len(acknowledged) < count:
                assert worker.is_alive()
                assert time.monotonic() < deadline, refused[-1:]
                time.sleep(0.001)

        with closing(PostgresDatabase(server.url, 1)) as store:
            store.commit([record(0)], [DATASET])
            worker = threading.Thread(target=work, args=(store,))
            worker.start()
            try:
                for _ in range(KILLS):
                    reaches(len(acknowledged) + chance.randrange(1, 50))
                    time.sleep(chance.uniform(0.0, 0.002))
                    server.kill()
                    server.start()
                reaches(len(acknowledged) + 10)
            finally:
                ended.set()
                worker.join()
            assert store.jobs()[0].iteration == acknowledged[-1]
            (dataset,) = store.shards("job").datasets
            assert sorted(dataset.done) == [(shard, shard + 1) for shard in range(5 * len(acknowledged))]
        assert all(server.url.split(":")[2].split("@")[0] not in error for error in refused)
