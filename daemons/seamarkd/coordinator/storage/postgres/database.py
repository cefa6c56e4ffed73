"""The coordinator's database in PostgreSQL (``coordinator.database``), which several heads can use in turn."""

from __future__ import annotations

import logging
import shutil
import sqlite3
import tempfile
import threading
from collections.abc import Iterator, Sequence
from concurrent.futures import Executor
from contextlib import closing
from pathlib import Path

from seamarkd.config.directories import private
from seamarkd.coordinator.model.jobs.record import JobRecord
from seamarkd.coordinator.storage.backup_schedule import Backups
from seamarkd.coordinator.storage.changes import Change, Put, Sql
from seamarkd.coordinator.storage.database_file import connect_immutable
from seamarkd.coordinator.storage.job_copies import JOB_TABLES, adoption_changes
from seamarkd.coordinator.storage.migrations.tables import upgraded_rows
from seamarkd.coordinator.storage.postgres.changes import Statement, insert, statements
from seamarkd.coordinator.storage.postgres.connection import PostgresConnection
from seamarkd.coordinator.storage.postgres.schema import GET_VERSION, SCHEMA_VERSION, SET_VERSION
from seamarkd.coordinator.storage.store import Store

log = logging.getLogger(__name__)

JOBS_AT_ONCE = 20
"""Number of jobs listed per query. Each job's record may contain a large environment."""
ROWS_AT_ONCE = 20_000
"""Rows of shards that are in memory at a time, while a job is copied or adopted."""
STAGED = "seamark_staged_shards"


class PostgresDatabase(Store):
    """The open database; see ``Store``.

    Args:
        url: the database. Its tables are created if there are none, and migrated if their schema is an earlier one.
        epoch: the coordinator's, as in the table ``leaders``. With another one there, nothing is written.

    Raises:
        DatabaseFileError: the database can't be reached, or has tables of another program or of a newer schema.
        LostLeadershipError: another head leads.
    """

    _connection: PostgresConnection

    def __init__(self, url: str, epoch: int) -> None:
        super().__init__(PostgresConnection(url, epoch))
        self.epoch = epoch
        self._files: Path | None = None
        self._making_files = threading.Lock()
        self._migrate()
        self._connection.write(
            [Statement("UPDATE seamark SET value = %s WHERE name = 'restored' AND value = 0", (epoch,))]
        )
        self._restored = self._connection.execute("SELECT value FROM seamark WHERE name = 'restored'").fetchone()

    def _migrate(self) -> None:
        """Migrates the records of an earlier schema, in one transaction that only the leader can commit."""
        ((version,),) = self._connection.execute(GET_VERSION)
        if version < SCHEMA_VERSION:
            rows = upgraded_rows(self._connection.execute)
            self._write([Put("jobs", rows.jobs), Put("incidents", rows.incidents), Sql(SET_VERSION)])

    @property
    def was_restored(self) -> bool:
        """Whether the jobs were imported from an SQLite file."""
        return self._restored is not None

    @property
    def first_since_restore(self) -> bool:
        """Whether this is the first coordinator since the jobs were imported from an SQLite file."""
        return self._restored == (self.epoch,)

    def each_job(self) -> Iterator[JobRecord]:
        """All job records, a few at a time."""
        last = ""
        while names := self._connection.execute(
            "SELECT name FROM jobs WHERE name > ? ORDER BY name LIMIT ?", (last, JOBS_AT_ONCE)
        ).fetchall():
            for (last,) in names:
                record = self.job(last)
                if record is not None:
                    yield record

    def _write(self, changes: Sequence[Change]) -> None:
        self._connection.write(statements(changes))

    def _fill_copy(self, job: str, copy: Path) -> None:
        read = self._connection.execute
        with closing(sqlite3.connect(copy)) as file, file:
            file.execute("PRAGMA synchronous = OFF")  # ``job_copies.store`` makes the copy durable
            for table in JOB_TABLES:
                rows = read(f"SELECT * FROM {table} WHERE job = ?", (job,))
                file.executemany(f"INSERT INTO {table} VALUES (?, ?, ?)", rows)
            following = "SELECT * FROM shards WHERE dataset = ? AND shard > ? ORDER BY shard LIMIT ?"
            for (dataset,) in file.execute("SELECT number FROM datasets").fetchall():
                last = -1
                while rows := read(following, (dataset, last, ROWS_AT_ONCE)):
                    file.executemany("INSERT INTO shards VALUES (?, ?, ?, ?, ?, ?, ?, ?, ?)", rows)
                    last = rows[-1][1]

    def adopt(self, copy: Path, record: JobRecord, ahead: float) -> None:
        """Replaces the data of a job by those of a copy; see ``Store.adopt``.

        The shards go to a table of their own first, in parts, because no other head can lead while a transaction runs.
        """
        changes = adoption_changes(self._connection, copy, record, ahead, STAGED)
        write, drop = self._connection.write, Statement(f"DROP TABLE IF EXISTS {STAGED}")
        write([drop, Statement(f"CREATE TABLE {STAGED} (LIKE shards INCLUDING INDEXES)")])
        with closing(connect_immutable(copy)) as file:
            shards = file.execute("SELECT * FROM shards")
            while rows := shards.fetchmany(ROWS_AT_ONCE):
                text, parameters = insert("shards", rows, into=STAGED)
                # After a broken connection, a part may arrive twice.
                write([Statement(f"{text} ON CONFLICT DO NOTHING", parameters)])
        self._write(changes)
        write([drop])

    def temporary(self, name: str) -> Path:
        """The path of a file in a directory that only this user can read.

        The directory is made when it is needed: a head with a full disk has to lead, too, and a cleaner may remove it.
        """
        with self._making_files:
            if self._files is None:
                self._files = Path(tempfile.mkdtemp(prefix="seamark-"))
        return private(self._files) / name

    def trouble(self) -> str:
        """Returns an empty string, because PostgreSQL problems only show when a commit fails."""
        return ""

    def schedule_backups(self, disk: Executor, copies: str) -> Backups:
        """Returns a no-op backup schedule, because PostgreSQL is backed up with its own tools."""
        if copies:
            log.warning("coordinator.copies has no effect with coordinator.database: back up the PostgreSQL server")
        return Backups()

    def close(self) -> None:
        """Closes the connection."""
        super().close()
        if self._files is not None:
            shutil.rmtree(self._files, ignore_errors=True)
