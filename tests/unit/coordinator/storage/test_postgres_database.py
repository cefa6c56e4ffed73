"""What the PostgreSQL store refuses, and what it says. No text has the password."""

from __future__ import annotations

import tempfile
import threading
from contextlib import closing

import psycopg
import pytest

from seamarkd.coordinator.model.effects import Persist
from seamarkd.coordinator.storage.postgres import connection as postgres_connection
from seamarkd.coordinator.storage.postgres.database import PostgresDatabase
from seamarkd.errors import DatabaseFileError
from support.coordinator_stores import lead
from support.file_size_limit import file_size_limit
from support.postgres_server import PostgresServer
from support.stored_records import record


def password_of(server: PostgresServer) -> str:
    return server.url.split(":")[2].split("@")[0]


@pytest.mark.parametrize(
    "url",
    [
        "postgresql://seamark:hid/den@127.0.0.1:1/postgres",
        "postgresql://seamark:hid@den@127.0.0.1:1/postgres",
        "postgresql://seamark:hid%den@127.0.0.1:1/postgres",
        "postgresql://seamark:hidden@127.0.0.1:den/postgres",
        "host=127.0.0.1 password=hid den",
    ],
)
def test_the_error_about_a_malformed_url_shows_no_part_of_the_password(url: str) -> None:
    with pytest.raises(DatabaseFileError, match="write postgresql://USER:PASSWORD@HOST.*%XX") as refused:
        PostgresDatabase(url, 1)
    assert "hid" not in str(refused.value)
    assert "den" not in str(refused.value)


def test_the_error_about_a_failed_login_does_not_show_the_password(postgres: PostgresServer) -> None:
    with pytest.raises(DatabaseFileError, match="password authentication failed") as refused:
        PostgresDatabase(postgres.url.replace(password_of(postgres), "hidden"), 1)
    assert "hidden" not in str(refused.value)


def test_tables_of_another_program_or_a_newer_release_stay_as_they_are(postgres_url: str) -> None:
    with psycopg.connect(postgres_url, autocommit=True) as connection:
        connection.execute("CREATE TABLE jobs (title text)")
        with pytest.raises(DatabaseFileError, match="a table jobs that is not Seamark's: name another database"):
            PostgresDatabase(postgres_url, 1)
        connection.execute("DROP TABLE jobs")
        lead(postgres_url, 1)
        PostgresDatabase(postgres_url, 1).close()
        connection.execute("UPDATE seamark SET value = 99 WHERE name = 'schema'")
        with pytest.raises(DatabaseFileError, match="schema version 99, this Seamark writes 2: start the Seamark that"):
            PostgresDatabase(postgres_url, 1)


def test_a_missing_schema_is_named_with_what_to_do(postgres: PostgresServer) -> None:
    with pytest.raises(DatabaseFileError, match="CREATE SCHEMA"):
        PostgresDatabase(f"{postgres.url}?options=-csearch_path%3Dmissing", 1)


def test_a_suite_does_not_use_the_tables_of_a_later_schema(postgres: PostgresServer, postgres_url: str) -> None:
    lead(postgres_url, 1)
    with closing(PostgresDatabase(postgres_url, 1)) as store:
        store.commit([Persist(record(), ())])
    (schema,) = [part for part in postgres_url.split("%3D") if part.startswith("test_")]
    with psycopg.connect(postgres.url, autocommit=True) as connection:
        connection.execute(f"CREATE SCHEMA {schema}_other")
        try:
            both = postgres_url.replace(schema, f"{schema}_other,{schema}")
            lead(both, 1)
            with closing(PostgresDatabase(both, 1)) as store:
                assert store.jobs() == []
        finally:
            connection.execute(f"DROP SCHEMA {schema}_other CASCADE")


def test_a_head_with_a_full_disk_can_open_the_database(postgres_url: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(tempfile, "tempdir", None)  # it is looked for again
    lead(postgres_url, 1)
    with file_size_limit(0), closing(PostgresDatabase(postgres_url, 1)) as store:
        assert store.jobs() == []
        with pytest.raises(FileNotFoundError, match="No usable temporary directory"):
            store.temporary("copy")


def test_the_directory_of_temporary_files_is_made_again_after_a_cleaner_has_removed_it(postgres_url: str) -> None:
    lead(postgres_url, 1)
    with closing(PostgresDatabase(postgres_url, 1)) as store:
        directory = store.temporary("copy").parent
        directory.rmdir()
        assert store.temporary("copy").parent == directory
        assert directory.stat().st_mode & 0o777 == 0o700
    assert not directory.exists()


def test_a_commit_that_takes_too_long_gets_more_time(postgres_url: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """The table is locked until the server has ended the first attempt."""
    monkeypatch.setattr(postgres_connection, "TIME_LIMITS", (50, 60_000))
    lead(postgres_url, 1)
    with closing(PostgresDatabase(postgres_url, 1)) as store, psycopg.connect(postgres_url) as other:
        other.execute("LOCK TABLE jobs")
        writer = threading.Thread(target=store.commit, args=([Persist(record(), ())],))
        writer.start()
        second = (
            "SELECT count(*) FROM pg_stat_activity WHERE wait_event_type = 'Lock' AND query LIKE '%timeout = 60000%'"
        )
        while other.execute(second).fetchone() == (0,):
            assert writer.is_alive()
            other.execute("SELECT pg_stat_clear_snapshot()")
        other.rollback()
        writer.join()
        assert store.jobs() == [record()]
