"""The statements behind the leases, and a daemon's leadership, with a real PostgreSQL server."""

from __future__ import annotations

import asyncio
import errno
import os
import secrets
import subprocess
import sys
import time
from collections.abc import Callable
from contextlib import closing, nullcontext
from pathlib import Path
from typing import Any

import psycopg
import pytest
import zmq
from msgspec.structs import replace

from seamark._protocol.messages import HeadStatus
from seamarkd.config.settings import SettingsError
from seamarkd.coordinator.model.effects import Persist
from seamarkd.coordinator.shell import CoordinatorShell
from seamarkd.coordinator.storage.postgres.database import PostgresDatabase
from seamarkd.exit_codes import FAILED
from seamarkd.runtime import channel, daemon, leadership
from seamarkd.runtime.daemon_epoch import last_epoch
from seamarkd.runtime.leadership import Leadership
from seamarkd.runtime.lease import ALIVE, LENGTH
from seamarkd.runtime.postgres import connect, why_not
from support.cut_connections import proxy_to
from support.file_size_limit import file_size_limit
from support.postgres_server import PostgresServer
from support.stored_records import record

A, B = "tcp://a:1", "tcp://b:1"


async def reach(condition: Callable[[], bool]) -> None:
    deadline = time.monotonic() + 30.0
    while not condition():
        assert time.monotonic() < deadline
        await asyncio.sleep(0.01)


def test_a_lease_is_granted_once_and_each_time_with_a_higher_epoch(postgres_url: str) -> None:
    with connect(postgres_url, "test") as database:
        database.execute(leadership.TABLES)

        def acquire(holder: str, seen: tuple[Any, ...], above: int = 0) -> Any:
            _, epoch, renewal, _ = seen
            given = {"role": "lighthouse", "holder": holder, "above": above, "epoch": epoch, "expires": renewal}
            return database.execute(leadership.ACQUIRE, given).fetchone()

        def last() -> tuple[Any, ...]:
            return database.execute(leadership.LAST, ("lighthouse",)).fetchone() or ("", 0, "-infinity", True)

        def renew(epoch: int) -> Any:
            return database.execute(leadership.RENEW, ("lighthouse", epoch)).fetchone()

        nothing = last()
        assert acquire(A, nothing) == (1,)
        assert acquire(B, nothing) is None, "another head was faster"
        seen = last()
        assert renew(1) == (1,)
        assert acquire(B, seen) is None, "the lease was renewed"
        assert acquire(A, last()) == (2,)
        assert renew(1) is None
        database.execute(leadership.RELEASE, ("lighthouse", 1))
        assert not last()[-1], "a former leader releases nothing"
        database.execute(leadership.RELEASE, ("lighthouse", 2))
        assert last()[-1]
        assert acquire(B, last(), above=40) == (41,), "this host has used epochs up to 40"
        assert renew(2) is None


def test_a_standby_leads_when_the_leader_gives_up(postgres_url: str, tmp_path: Path) -> None:
    heads = {"lighthouse": [A, B]}

    async def hand_over() -> None:
        first, second = (
            Leadership(postgres_url, "lighthouse", holder, heads, tmp_path / str(number))
            for number, holder in enumerate((A, B))
        )
        ended: asyncio.Future[int] = asyncio.get_running_loop().create_future()
        await first.win(ended)
        waiting = asyncio.create_task(second.win(ended))
        await reach(lambda: first.has_standby)
        assert not waiting.done()
        await asyncio.to_thread(first.release)
        await waiting
        assert second.epoch == first.epoch + 1 == last_epoch(tmp_path / "1")
        second.release()

    asyncio.run(hand_over())


@pytest.mark.parametrize("place", ["{}@127.0.0.1:1/x", "{}@127.0.0.1:1/x?connect_timeout=soon", "{}%zz@127.0.0.1:1/x"])
def test_no_error_has_the_password(place: str) -> None:
    url = "postgresql://seamark:" + place.format("s3cret")
    with pytest.raises(psycopg.Error) as caught:
        connect(url, "test")
    assert "s3cret" not in why_not(caught.value, url)


def test_a_head_that_could_not_start_does_not_get_its_lease_back_at_once(postgres_url: str, tmp_path: Path) -> None:
    heads = {"lighthouse": [A, B]}

    async def lead(holder: str, *, starts: bool) -> int:
        leader = Leadership(postgres_url, "lighthouse", holder, heads, tmp_path / holder[-3])
        ended: asyncio.Future[int] = asyncio.get_running_loop().create_future()
        await leader.win(ended)
        if starts:
            leader.serves()
        leader._closing.set()  # as if it was killed: it gives up nothing
        leader._thread.join()
        return leader.epoch

    with connect(postgres_url, "test") as database:

        def killed() -> None:
            database.execute("UPDATE leaders SET expires = clock_timestamp()")

        asyncio.run(lead(A, starts=True))
        killed()
        began = time.monotonic()
        asyncio.run(lead(A, starts=False))
        again = time.monotonic() - began
        killed()
        began = time.monotonic()
        asyncio.run(lead(A, starts=False))
        assert time.monotonic() - began > LENGTH > again, "a standby has the time to take over"


def last_signs(url: str) -> dict[str, float]:
    """Seconds since the last sign of each head."""
    with connect(url, "test") as database:
        return {head: seen for _, head, seen, _ in database.execute(leadership.HEADS)}


def test_neither_a_lost_leader_nor_a_standby_that_ended_counts_as_a_standby(postgres_url: str, tmp_path: Path) -> None:
    heads = {"lighthouse": [A, B]}

    async def take_over() -> None:
        with connect(postgres_url, "test") as database:
            database.execute(leadership.TABLES)
            database.execute("INSERT INTO leaders VALUES ('lighthouse', %s, 5, clock_timestamp())", (A,))
            database.execute(leadership.SIGN, ("lighthouse", A))
        loop = asyncio.get_running_loop()
        second = Leadership(postgres_url, "lighthouse", B, heads, tmp_path / "b")
        await second.win(loop.create_future())
        await reach(lambda: last_signs(postgres_url)[A] > ALIVE)
        assert not second.has_standby

        first = Leadership(postgres_url, "lighthouse", A, heads, tmp_path / "a")
        ended: asyncio.Future[int] = loop.create_future()
        waiting = asyncio.create_task(first.win(ended))
        await reach(lambda: second.has_standby)
        ended.set_result(0)
        await waiting
        await asyncio.to_thread(first.release)
        assert last_signs(postgres_url)[A] > ALIVE
        await reach(lambda: not second.has_standby)
        await asyncio.to_thread(second.release)

    asyncio.run(take_over())


@pytest.mark.parametrize("full", [False, True], ids=["fresh host", "full disk"])
def test_the_epoch_continues_from_the_database_on_a_host_without_an_epoch_file(
    postgres_url: str, tmp_path: Path, full: bool
) -> None:
    file = tmp_path / "epoch"

    async def lead() -> int:
        leader = Leadership(postgres_url, "lighthouse", A, {"lighthouse": [A]}, file)
        await leader.win(asyncio.get_running_loop().create_future())
        leader.serves()
        leader.release()
        return leader.epoch

    with connect(postgres_url, "test") as database:
        database.execute(leadership.TABLES)
        database.execute("INSERT INTO leaders VALUES ('lighthouse', %s, 7, '-infinity')", (B,))
    with file_size_limit(0) if full else nullcontext():
        assert asyncio.run(lead()) == 8
    assert last_epoch(file) == (0 if full else 8)


def test_a_head_that_loses_the_database_while_it_loads_the_jobs_starts_again_and_gives_up_its_lease(
    postgres: PostgresServer, postgres_url: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(daemon, "START_RETRY", 0.0)
    monkeypatch.setattr(channel, "_lease_check", None)  # restored after the test
    leader = Leadership(postgres_url, "coordinator", A, {"coordinator": [A, B]}, tmp_path / "epoch")

    async def start(context: zmq.Context[Any]) -> daemon.Served:
        with proxy_to((postgres.address, postgres.port)) as proxy:
            database = PostgresDatabase(postgres_url.replace(f":{postgres.port}/", f":{proxy.port}/"), leader.epoch)
        places = [f"ipc://{tmp_path}/{name}" for name in "cle"]
        try:
            CoordinatorShell(context, *places, database)
        finally:
            database.close()
        raise AssertionError("the coordinator has started without its database")

    assert asyncio.run(daemon._serve("coordinator", [], start, leader, None)) == FAILED
    with connect(postgres_url, "test") as database:
        assert database.execute(leadership.LAST, ("coordinator",)).fetchone() == (A, 1, "-infinity", True)


@pytest.mark.parametrize(
    "problem", [zmq.ZMQError(errno.EADDRNOTAVAIL), SettingsError(["the key is missing"]), PermissionError("no")]
)
def test_a_head_that_can_not_start_now_is_started_again(
    postgres_url: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, problem: Exception
) -> None:
    """For instance if the lost head was also the name server. After exit code 78, supervisord would not start it."""
    monkeypatch.setattr(daemon, "START_RETRY", 0.0)
    monkeypatch.setattr(channel, "_lease_check", None)  # restored after the test
    leader = Leadership(postgres_url, "lighthouse", A, {"lighthouse": [A, B]}, tmp_path / "epoch")

    async def start(context: zmq.Context[Any]) -> daemon.Served:
        raise problem

    assert asyncio.run(daemon._serve("lighthouse", [], start, leader, None)) == FAILED
    with connect(postgres_url, "test") as database:
        assert database.execute(leadership.LAST, ("lighthouse",)).fetchone() == (A, 1, "-infinity", True)


def lead_once(url: str, file: Path) -> int:
    """Leads as the only coordinator, and gives the role up; returns the epoch."""

    async def lead() -> int:
        leader = Leadership(url, "coordinator", A, {"coordinator": [A]}, file)
        await leader.win(asyncio.get_running_loop().create_future())
        leader.serves()
        leader.release()
        return leader.epoch

    return asyncio.run(lead())


def test_a_head_leads_although_its_disk_has_become_read_only(postgres_url: str, tmp_path: Path) -> None:
    (tmp_path / "epoch.starting").mkdir()  # can't be removed as a file
    assert lead_once(postgres_url, tmp_path / "epoch") == 1


def test_a_head_that_freezes_leaves_no_transaction_open(
    postgres_url: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The other heads would wait for its locks until the server misses it, which may take hours."""
    execute, states = psycopg.Connection.execute, set()

    def watched(connection: Any, *arguments: Any) -> Any:
        done = execute(connection, *arguments)
        states.add(connection.info.transaction_status)
        return done

    monkeypatch.setattr(psycopg.Connection, "execute", watched)
    lead_once(postgres_url, tmp_path / "epoch")
    assert states == {psycopg.pq.TransactionStatus.IDLE}


def test_a_database_with_sql_ascii_encoding_works(postgres: PostgresServer, tmp_path: Path) -> None:
    """Where the server's locale is C, ``createdb`` makes one with SQL_ASCII, whose texts would be bytes."""
    name = f"ascii_{secrets.token_hex(4)}"
    url = f"{postgres.url.rpartition('/')[0]}/{name}"
    with psycopg.connect(postgres.url, autocommit=True) as server:
        server.execute(f"CREATE DATABASE {name} ENCODING 'SQL_ASCII' TEMPLATE template0")
        try:
            for epoch in (1, 2):
                assert lead_once(url, tmp_path / "epoch") == epoch
                with closing(PostgresDatabase(url, epoch)) as store:
                    assert store.jobs() == [record()][: epoch - 1]
                    store.commit([Persist(record(), ())])
        finally:
            server.execute(f"DROP DATABASE {name} WITH (FORCE)")


def test_a_read_only_server_is_skipped(postgres_url: str) -> None:
    with pytest.raises(psycopg.OperationalError, match="read-only"):
        connect(f"{postgres_url}%20-cdefault_transaction_read_only%3Don", "test")


def test_a_standby_heartbeat_dated_in_the_future_does_not_count(postgres_url: str, tmp_path: Path) -> None:
    async def lead() -> None:
        leader = Leadership(postgres_url, "lighthouse", A, {"lighthouse": [A, B]}, tmp_path / "epoch")
        await leader.win(asyncio.get_running_loop().create_future())
        await reach(lambda: bool(leader.heads))
        assert not leader.has_standby
        assert min(head.seen for head in leader.heads) >= 0.0
        with connect(postgres_url, "test") as database:
            database.execute(leadership.SIGN, ("lighthouse", B))
        await reach(lambda: leader.has_standby)
        await asyncio.to_thread(leader.release)

    with connect(postgres_url, "test") as database:
        database.execute(leadership.TABLES)
        database.execute("INSERT INTO heads VALUES ('lighthouse', %s, clock_timestamp() + interval '1 h')", (B,))
    asyncio.run(lead())


def test_a_leader_that_hears_no_node_yields_only_to_a_standby_with_a_newer_heartbeat(
    postgres_url: str, tmp_path: Path
) -> None:
    """An earlier sign may be of a host that was lost with all nodes. The age at the last look counts: a later one is
    not known yet."""
    leader = Leadership(postgres_url, "lighthouse", A, {"lighthouse": [A, B]}, tmp_path / "epoch")
    read_at = leadership._clock() - leadership.SIGN_INTERVAL
    sign = HeadStatus("lighthouse", B, seen=leadership.SIGN_INTERVAL, waits=True)
    leader._heads = read_at, [sign]
    assert leader.has_standby
    assert leader._has_standby(since=read_at - leadership.SIGN_INTERVAL - 0.1)
    assert not leader._has_standby(since=read_at - leadership.SIGN_INTERVAL + 0.1)
    leader._heads = read_at, [replace(sign, seen=ALIVE)]
    assert not leader._has_standby(since=read_at - 60.0)


LEAD = """
import asyncio, sys
from pathlib import Path
from seamarkd.runtime import leadership
leadership.SILENCE = 2.0
async def lead(url, role, file):
    one = leadership.Leadership(url, role, "tcp://a:1", {role: ["tcp://a:1"]}, Path(file))
    await one.win(asyncio.get_running_loop().create_future())
    print("leads", flush=True)
    await asyncio.Event().wait()
asyncio.run(lead(*sys.argv[1:]))
"""


def test_a_frozen_database_ends_the_only_coordinator_and_not_the_lighthouse(
    postgres: PostgresServer, postgres_url: str, tmp_path: Path
) -> None:
    """The coordinator's commits would wait for ever. The lighthouse needs no database to recover faults."""
    env = os.environ | {"PYTHONPATH": os.pathsep.join(sys.path)}
    roles = ("lighthouse", "coordinator")
    commands = [[sys.executable, "-c", LEAD, postgres_url, role, str(tmp_path / role)] for role in roles]
    daemons = [subprocess.Popen(command, env=env, stdout=subprocess.PIPE) for command in commands]
    try:
        for process in daemons:
            assert process.stdout is not None
            assert process.stdout.readline() == b"leads\n"
        with postgres.frozen():
            assert daemons[1].wait(30.0) == FAILED
            assert daemons[0].poll() is None
    finally:
        for process in daemons:
            process.kill()
            process.communicate()
