"""Runs lists of changes (``changes.py``) in SQLite, and moves rows between an open database and the copy of a job.

SQLite itself moves these rows, from or to an attached file. That is several times faster than passing them through
Python, and commits have to wait meanwhile.
"""

from __future__ import annotations

import sqlite3
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from pathlib import Path

from seamarkd.coordinator.model.jobs.record import JobRecord
from seamarkd.coordinator.storage.changes import REPLACE_SHARD, Change, Delete, Put, PutShards, Sql
from seamarkd.coordinator.storage.job_copies import JOB_TABLES, adoption_changes

_PUT_SHARD = f"INSERT INTO shards VALUES (?, ?, ?, ?, ?, ?, ?, ?, ?) {REPLACE_SHARD}"


class NewerShardError(sqlite3.IntegrityError):
    """A change would replace a final state or a newer lease of a shard."""


def write(connection: sqlite3.Connection, changes: Iterable[Change]) -> None:
    """Runs these changes as one transaction.

    Raises:
        sqlite3.Error: nothing was written.
    """
    connection.execute("BEGIN IMMEDIATE")
    try:
        for change in changes:
            _run(connection, change)
        connection.execute("COMMIT")
    except BaseException:
        # After an error such as a full disk, SQLite may have rolled back already.
        if connection.in_transaction:
            connection.execute("ROLLBACK")
        raise


def _run(connection: sqlite3.Connection, change: Change) -> None:
    if isinstance(change, Sql):
        connection.execute(*change)
    elif isinstance(change, PutShards):
        if connection.executemany(_PUT_SHARD, change.rows).rowcount != len(change.rows):
            raise NewerShardError(change.refusal)
    elif isinstance(change, Delete):
        _delete(connection, change)
    elif change.rows:
        _put(connection, change)


def _put(connection: sqlite3.Connection, change: Put) -> None:
    conflict, values = "REPLACE" if change.replace else "IGNORE", ", ".join("?" * len(change.rows[0]))
    connection.executemany(f"INSERT OR {conflict} INTO {change.table} VALUES ({values})", change.rows)


def _delete(connection: sqlite3.Connection, change: Delete) -> None:
    text = f"DELETE FROM {change.table} WHERE {change.column} = ?"
    if change.job is None:
        connection.executemany(text, [(value,) for value in change.values])
    else:
        connection.executemany(f"{text} AND job = ?", [(value, change.job) for value in change.values])


def fill_copy(connection: sqlite3.Connection, job: str, copy: Path) -> None:
    """Adds the rows of a job to a file that ``job_copies.new_copy`` has made."""
    tables = [Sql(f"INSERT INTO copy.{table} SELECT * FROM main.{table} WHERE job = ?", (job,)) for table in JOB_TABLES]
    shards = "INSERT INTO copy.shards SELECT * FROM main.shards WHERE dataset IN (SELECT number FROM copy.datasets)"
    with _attached(connection, copy):
        write(connection, [*tables, Sql(shards)])


def adopt(connection: sqlite3.Connection, copy: Path, record: JobRecord, ahead: float) -> None:
    """Replaces the data of a job by those of a copy; see ``Store.adopt``."""
    changes = adoption_changes(connection, copy, record, ahead, "copy.shards")
    with _attached(connection, copy):
        write(connection, changes)


@contextmanager
def _attached(connection: sqlite3.Connection, file: Path) -> Iterator[None]:
    """Attaches the file as schema ``copy``. The name of a table without a schema still means the database's own."""
    connection.execute("ATTACH ? AS copy", (str(file),))
    try:
        connection.execute("PRAGMA copy.synchronous = OFF")  # ``job_copies.store`` makes the copy durable
        yield
    finally:
        connection.execute("DETACH copy")
