"""Migrates the tables of a database: of SQLite's schemas 1 and 2, and of PostgreSQL's schema 1."""

from __future__ import annotations

import sqlite3
from collections.abc import Callable, Iterable, Sequence
from typing import Any, NamedTuple

from seamarkd.coordinator.storage import schema
from seamarkd.coordinator.storage.migrations.jobs import upgraded_job

type Query = Callable[[str, Sequence[Any]], Iterable[Any]]
"""Runs a statement that both databases understand, and returns its rows."""


class UpgradedRows(NamedTuple):
    """The rows that replace those with the same keys in the tables ``jobs`` and ``incidents``."""

    jobs: list[tuple[str, bytes]]
    incidents: list[tuple[str, int, bytes]]


def upgraded_rows(query: Query, job: str | None = None) -> UpgradedRows:
    """Reads the rows of one job, or of all jobs, and returns them in today's form."""
    rows = UpgradedRows([], [])
    names = [name for (name,) in query("SELECT name FROM jobs", ())] if job is None else [job]
    for name in names:
        for (record,) in query("SELECT record FROM jobs WHERE name = ?", (name,)):
            stored = query("SELECT record FROM incidents WHERE job = ? ORDER BY number", (name,))
            upgraded, incidents = upgraded_job(record, [incident for (incident,) in stored])
            rows.jobs.append((name, upgraded))
            rows.incidents.extend((name, number, incident) for number, incident in incidents.items())
    return rows


def migrate(connection: sqlite3.Connection) -> None:
    """Creates the tables of an SQLite database, or migrates them in one transaction.

    A database of today's or a newer version is not changed.

    Args:
        connection: the only one to the database, without implicit transactions.

    Raises:
        sqlite3.Error: the file can't be written. It has the data and the version that it had.
    """
    version = schema.version_of(connection)
    if version >= schema.SCHEMA_VERSION:
        return
    connection.execute("PRAGMA secure_delete = ON")
    if version and _may_have_secrets_in_free_pages(connection):
        connection.execute("VACUUM")
    with connection:
        connection.execute("BEGIN IMMEDIATE")
        schema.create_missing_tables(connection)
        rows = upgraded_rows(connection.execute)
        connection.executemany("INSERT OR REPLACE INTO jobs VALUES (?, ?)", rows.jobs)
        connection.executemany("INSERT OR REPLACE INTO incidents VALUES (?, ?, ?)", rows.incidents)
        connection.execute("PRAGMA application_id = 0")
        connection.execute(f"PRAGMA user_version = {schema.SCHEMA_VERSION}")


def _may_have_secrets_in_free_pages(connection: sqlite3.Connection) -> bool:
    """Whether release 0.1.0, which did not overwrite deleted environments, was the last to use the file.

    The releases from 0.2.0 to 0.7.0 put the epoch of each start that had erased them into ``application_id``.
    """
    (last_start,) = connection.execute("SELECT coalesce(max(epoch), 0) FROM starts").fetchone()
    (last_cleanup,) = connection.execute("PRAGMA application_id").fetchone()
    return bool(last_start != last_cleanup)
