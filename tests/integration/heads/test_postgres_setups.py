"""PostgreSQL as sites run it: behind PgBouncer, with other defaults, and with a user that has few rights."""

from __future__ import annotations

import asyncio
import secrets
from collections.abc import Iterator
from contextlib import ExitStack, closing
from pathlib import Path
from typing import Any

import psycopg
import pytest
from msgspec.structs import replace

from seamark._protocol.messages import Dataset
from seamarkd.cli.checks.check import Check
from seamarkd.cli.checks.database import database
from seamarkd.config.loading import load
from seamarkd.coordinator.model.effects import Persist
from seamarkd.coordinator.shards.ledger import ShardRow, ShardState
from seamarkd.coordinator.shards.records import ShardChanges
from seamarkd.coordinator.storage.postgres.database import PostgresDatabase
from seamarkd.coordinator.storage.postgres.from_sqlite import import_database
from seamarkd.coordinator.storage.postgres.reader import open_postgres
from seamarkd.coordinator.storage.sqlite import Database
from seamarkd.errors import LostLeadershipError
from seamarkd.runtime.leadership import Leadership
from seamarkd.runtime.postgres import has_effect
from support.coordinator_stores import lead
from support.pgbouncer import pgbouncer
from support.postgres_server import PostgresServer
from support.stored_records import record

ODD_DEFAULTS = (
    "DateStyle = 'SQL, MDY'",
    "TimeZone = 'Asia/Shanghai'",  # abbreviated as CST, which the server reads as a zone in America
    "IntervalStyle = sql_standard",
    "default_transaction_isolation = serializable",
    "standard_conforming_strings = off",
    "bytea_output = escape",
)
JOB = replace(record(), books="/a'b\\c%s")
SHARDS = ShardChanges(
    "job", {7: Dataset("d", 9, 1)}, {(7, 0): ShardRow(0, ShardState.DONE, 1, "", "\\'", "n", "", b"")}
)
LEFT_IN_SESSION = """
SELECT name FROM pg_settings WHERE setting <> reset_val AND source = 'session' AND name <> 'application_name'
UNION ALL SELECT name FROM pg_prepared_statements
UNION ALL SELECT relname::text FROM pg_class WHERE relname LIKE '%staged%'"""


@pytest.fixture
def admin(postgres: PostgresServer) -> Iterator[psycopg.Connection[Any]]:
    with psycopg.connect(postgres.url, autocommit=True) as connection:
        yield connection


@pytest.fixture
def user(admin: psycopg.Connection[Any]) -> Iterator[str]:
    """An ordinary user who owns a schema of the same name, which is the first one of the default search path."""
    name = f"user_{secrets.token_hex(4)}"
    admin.execute(f"CREATE USER {name} PASSWORD 'hidden'; CREATE SCHEMA AUTHORIZATION {name}")
    yield name
    admin.execute(f"DROP SCHEMA {name} CASCADE; DROP OWNED BY {name}; DROP USER {name}")


@pytest.fixture
def url(postgres: PostgresServer, user: str) -> str:
    return f"postgresql://{user}:hidden@{postgres.address}:{postgres.port}/postgres"


def doctor(url: str) -> Check:
    (check,) = database(load(None, {"SEAMARK_COORDINATOR_DATABASE": url}, {}))
    return check


def lead_and_vanish(url: str, file: Path) -> int:
    """Waits for the lease as the head with this epoch file, and then stops as a lost host does. Returns its epoch."""
    head = Leadership(url, "coordinator", file.name, {}, file)

    async def win() -> None:
        try:
            await asyncio.wait_for(head.win(asyncio.get_running_loop().create_future()), 30.0)
        finally:
            won.append(head.epoch)
            head.epoch = 0  # so it gives up nothing
            head.release()

    won: list[int] = []
    asyncio.run(win())
    return won[0]


@pytest.mark.parametrize("pooling", ["", "session", "transaction"], ids=["direct", "session pool", "transaction pool"])
def test_a_standby_takes_over_the_jobs_whatever_the_pooler_and_the_defaults_of_the_server(
    admin: psycopg.Connection[Any], user: str, url: str, tmp_path: Path, pooling: str
) -> None:
    for setting in ODD_DEFAULTS:
        admin.execute(f"ALTER USER {user} SET {setting}")
    with closing(Database(tmp_path / "file.db")) as file:
        file.commit([Persist(JOB, ())], [SHARDS])
    with ExitStack() as stack:
        if pooling:
            # With this reset, each transaction of a transaction pool finds a session that has forgotten everything.
            forgets = int(pooling == "transaction")
            url = stack.enter_context(pgbouncer(url, pool_mode=pooling, server_reset_query_always=forgets))
        assert doctor(url).text == f"coordinator.database: answers{' through a pooler' * bool(pooling)}; no head leads"
        import_database(tmp_path / "file.db", url)
        old = stack.enter_context(closing(PostgresDatabase(url, lead_and_vanish(url, tmp_path / "a"))))
        old.commit([Persist(JOB, ())])
        copy = old.extract("job")
        assert copy is not None
        old.commit([Persist(JOB, (), fresh=True)])

        new = stack.enter_context(closing(PostgresDatabase(url, lead_and_vanish(url, tmp_path / "b"))))
        assert new.epoch == old.epoch + 1
        with pytest.raises(LostLeadershipError):
            old.commit([Persist(record(), ())])
        new.adopt(*copy, 0.0)
        assert new.shards("job").datasets[0].done == [(0, 1)]
        with open_postgres(url) as reader:
            assert reader.job("job") == JOB
        assert doctor(url).level == "ok"


def test_other_programs_find_a_shared_session_as_it_was(url: str, tmp_path: Path) -> None:
    with pgbouncer(url, pool_mode="transaction", default_pool_size=1) as pooled:
        with closing(PostgresDatabase(pooled, lead_and_vanish(pooled, tmp_path / "a"))) as store:
            for _ in range(10):  # psycopg would prepare a statement that is repeated
                store.commit([Persist(JOB, ())], [SHARDS])
                store.commit([Persist(JOB, (), fresh=True)])
            copy = store.extract("job")
            assert copy is not None
            store.adopt(*copy, 0.0)
        with open_postgres(pooled) as reader:
            assert reader.job("job") == JOB
        with psycopg.connect(pooled, autocommit=True) as other:
            assert other.execute(LEFT_IN_SESSION).fetchall() == []


@pytest.mark.parametrize("ignored", ["", "options"], ids=["refused by the pooler", "ignored by the pooler"])
def test_a_search_path_that_a_pooler_does_not_pass_on_is_refused(url: str, ignored: str) -> None:
    """Otherwise two suites would use the same tables."""
    with pgbouncer(url, ignore_startup_parameters=ignored) as pooled:
        check = doctor(f"{pooled}?options=-csearch_path%3Dsuite1")
    assert check.level == "problem"
    assert "ALTER ROLE ... SET search_path" in check.text + check.advice


@pytest.mark.parametrize(
    ("options", "search_path", "expected"),
    [
        ("", "public", True),
        ("-c work_mem=1MB", "public", True),
        ("-csearch_path=a -c work_mem=1MB", "a", True),
        (r"--search_path=a,\ b", '"a", b', True),
        ("-c search_path=a", "a_2", False),
        ("-c search_path=public", '"$user", public', False),
    ],
)
def test_the_search_path_of_the_options_is_compared_by_its_names(
    options: str, search_path: str, expected: bool
) -> None:
    assert has_effect(options, search_path) is expected


def test_a_full_pool_is_named_instead_of_waited_for(url: str) -> None:
    with pgbouncer(url, pool_mode="session", default_pool_size=1) as pooled, psycopg.connect(pooled) as other:
        other.execute("SELECT")
        assert "pool is full" in doctor(pooled).text


@pytest.mark.parametrize("tables", [False, True], ids=["empty schema", "tables of another user"])
def test_the_grants_that_doctor_prints_are_enough_to_lead_and_to_commit(
    postgres: PostgresServer, admin: psycopg.Connection[Any], user: str, url: str, tmp_path: Path, tables: bool
) -> None:
    admin.execute(f"ALTER SCHEMA {user} OWNER TO seamark; GRANT USAGE ON SCHEMA {user} TO {user}")
    if tables:
        as_admin = f"{postgres.url}?options=-csearch_path%3D{user}"
        lead(as_admin, 1)
        PostgresDatabase(as_admin, 1).close()
        admin.execute(f"REVOKE ALL ON FUNCTION {user}.seamark_require FROM PUBLIC")
        admin.execute(f"UPDATE {user}.leaders SET expires = '-infinity'")
    check = doctor(url)
    assert check.level == "problem"
    assert f"GRANT CREATE ON SCHEMA {user} TO {user};" in check.advice
    admin.execute(check.advice.partition("run: ")[2])
    assert doctor(url).level == "ok"
    with closing(PostgresDatabase(url, lead_and_vanish(url, tmp_path / "a"))) as store:
        store.commit([Persist(JOB, (), fresh=True)], [SHARDS])


def test_doctor_names_what_else_keeps_the_daemons_from_starting(
    admin: psycopg.Connection[Any], user: str, url: str
) -> None:
    assert "search path (missing)" in doctor(f"{url}?options=-csearch_path%3Dmissing").text
    assert "read-only" in doctor(f"{url}?target_session_attrs=any&options=-cdefault_transaction_read_only%3Don").text
    admin.execute(f"CREATE TABLE {user}.jobs (title text); ALTER TABLE {user}.jobs OWNER TO {user}")
    assert doctor(url).text == "coordinator.database has a table jobs that is not Seamark's"
