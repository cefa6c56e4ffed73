"""The coordinator's store in PostgreSQL (``coordinator.database``), which several heads can use in turn.

It also copies the data of one job to and from the SQLite files of ``--books`` (``job_copies.py``).
"""

from __future__ import annotations

import logging
import shutil
import sqlite3
import tempfile
import threading
from collections.abc import Iterable, Iterator, Mapping
from concurrent.futures import Executor
from contextlib import closing
from itertools import islice
from pathlib import Path
from typing import Any

import msgspec
from msgspec.structs import replace

from seamarkd.common.json_records import from_json, to_json
from seamarkd.config.directories import private
from seamarkd.coordinator.model.effects import DeleteJob, Persist
from seamarkd.coordinator.model.job import JobRecord
from seamarkd.coordinator.model.node_states import NodeRecord
from seamarkd.coordinator.shards.records import ShardChanges
from seamarkd.coordinator.storage.job_copies import new_copy
from seamarkd.coordinator.storage.postgres.changes import (
    Statement,
    account_statements,
    delete_run,
    insert,
    node_statements,
    put,
    statements,
)
from seamarkd.coordinator.storage.postgres.connection import PostgresConnection
from seamarkd.coordinator.storage.reader import DatabaseReader, open_read_only
from seamarkd.coordinator.storage.schema import SCHEMA_VERSION

log = logging.getLogger(__name__)

JOBS_AT_ONCE = 20
"""Records of jobs that are read together. Each may have a large environment."""


class PostgresDatabase(DatabaseReader):
    """The open database; see ``Store``.

    Args:
        url: the database. Its tables are created if there are none.
        epoch: the coordinator's, as in the table ``leaders``. With another one there, nothing is written.

    Raises:
        DatabaseFileError: the database can't be reached, or has tables of another program or a newer release.
        LostLeadershipError: another head leads.
    """

    _connection: PostgresConnection

    def __init__(self, url: str, epoch: int) -> None:
        super().__init__(PostgresConnection(url, epoch))
        self.epoch = epoch
        self._files: Path | None = None
        self._making_files = threading.Lock()
        self._connection.write(
            [Statement("UPDATE seamark SET value = %s WHERE name = 'restored' AND value = 0", (epoch,))]
        )
        restored = self._connection.execute("SELECT value FROM seamark WHERE name = 'restored'").fetchone()
        self.was_restored = restored is not None
        self.first_since_restore = restored == (epoch,)

    def version(self) -> int:
        """The version of the SQLite tables that have the same columns."""
        return SCHEMA_VERSION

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

    def nodes(self) -> dict[str, NodeRecord]:
        """What the last coordinator knew of its nodes."""
        found = {}
        for name, record in self._connection.execute("SELECT name, record FROM nodes"):
            try:
                found[name] = from_json(record, NodeRecord)
            except msgspec.DecodeError:
                continue  # of a newer release
        return found

    def commit(self, batch: Iterable[Persist | DeleteJob], records: Iterable[ShardChanges] = ()) -> None:
        """Writes these changes in one transaction; see ``Store.commit``."""
        self._connection.write(statements(batch, records, self._decisions_to_keep))

    def _decisions_to_keep(self, item: Persist) -> list[int]:
        names = {one.spec.name for one in item.kept}
        return [one.number for one in self.decisions(item.record.spec.name) if one.dataset in names]

    def save_nodes(self, records: Mapping[str, NodeRecord | None]) -> None:
        """Writes these records of nodes in one transaction; None deletes one."""
        self._connection.write(node_statements(records))

    def save_accounts(self, records: Mapping[str, bytes | None], unix: float, *, tidy: bool = True) -> None:
        """Writes these accounts in one transaction; None deletes one."""
        self._connection.write(account_statements(records, unix, tidy=tidy))

    def _has_accounts(self) -> bool:
        return True

    def extract(self, job: str) -> tuple[Path, JobRecord] | None:
        """Writes the data of a job into an SQLite file. None if the job wants no copies."""
        record = self.job(job)
        if record is None or not record.books:
            return None
        target = self.temporary(f"{job}.extract")
        extract(self._connection, record, target)
        return target, record

    def adopt(self, copy: Path, record: JobRecord, ahead: float) -> None:
        """Replaces the data of a job by those of such a file; see ``job_copies.adopt``."""
        adopt(self._connection, copy, record, ahead)

    def temporary(self, name: str) -> Path:
        """The path of a file in a directory that only this user can read.

        The directory is made when it is needed: a head with a full disk has to lead, too, and a cleaner may remove it.
        """
        with self._making_files:
            if self._files is None:
                self._files = Path(tempfile.mkdtemp(prefix="seamark-"))
        return private(self._files) / name

    def trouble(self) -> str:
        """Nothing is known before a commit fails."""
        return ""

    def upkeep(self, disk: Executor, copies: str) -> NoUpkeep:
        """None: backups of PostgreSQL are made with its own tools."""
        if copies:
            log.warning("coordinator.copies has no effect with coordinator.database: back up the PostgreSQL server")
        return NoUpkeep()

    def close(self) -> None:
        """Closes the connection."""
        super().close()
        if self._files is not None:
            shutil.rmtree(self._files, ignore_errors=True)


class NoUpkeep:
    """A store that needs no regular work."""

    trouble = ""

    def tend(self) -> None:
        """Nothing is due."""

    async def close(self) -> None:
        """Nothing is left."""


ROWS = 20_000
"""Rows of shards that are in memory at a time."""
STAGED = "staged_shards"


def extract(connection: PostgresConnection, record: JobRecord, target: Path) -> None:
    """Writes the data of a job into a new SQLite file. An incomplete file there is removed.

    Raises:
        DatabaseFileError, sqlite3.Error, OSError: it failed.
    """
    job = record.spec.name
    with new_copy(target, record) as copy:
        copy.execute("BEGIN")
        for table in ("incidents", "decisions", "datasets"):
            rows = connection.execute(f"SELECT * FROM {table} WHERE job = ?", (job,))
            copy.executemany(f"INSERT INTO {table} VALUES (?, ?, ?)", rows)
        for (number,) in copy.execute("SELECT number FROM datasets").fetchall():
            last = -1
            while rows := connection.execute(
                "SELECT * FROM shards WHERE dataset = ? AND shard > ? ORDER BY shard LIMIT ?", (number, last, ROWS)
            ):
                copy.executemany("INSERT INTO shards VALUES (?, ?, ?, ?, ?, ?, ?, ?, ?)", rows)
                last = rows[-1][1]
        copy.execute("COMMIT")


def adopt(connection: PostgresConnection, copy: Path, record: JobRecord, ahead: float) -> None:
    """Replaces the data of a job by those of a copy, in one transaction; see ``job_copies.adopt``.

    The shards go to a temporary table first, because no other head can lead while a transaction runs.

    Raises:
        DatabaseFileError, sqlite3.Error: nothing was changed.
        LostConnectionError: it is not known whether the data were replaced. They can be sent again.
    """
    job = record.spec.name
    with open_read_only(copy, copy=True) as reader:
        decisions = [replace(one, at=max(0.0, one.at + ahead)) for one in reader.decisions(job)]
        datasets = reader.datasets(job)
    others = {number for (number,) in connection.execute("SELECT number FROM datasets WHERE job <> ?", (job,))}
    # Numbers begin at random, but a data set of another job may still have the same one.
    taken = not others.isdisjoint(number for number, _ in datasets)
    shift = max(others) - min(number for number, _ in datasets) + 1 if taken else 0
    connection.stage(Statement(f"DROP TABLE IF EXISTS {STAGED}; CREATE TEMP TABLE {STAGED} (LIKE shards)"))
    with connection.kept():
        with closing(sqlite3.connect(f"{copy.absolute().as_uri()}?mode=ro&immutable=1", uri=True)) as file:
            for rows in _chunks(file.execute("SELECT * FROM shards")):
                connection.stage(insert("shards", [(dataset + shift, *rest) for dataset, *rest in rows], into=STAGED))
        known = insert("decisions", [(one.number, job, to_json(one)) for one in decisions])
        connection.write(
            [
                *delete_run(job),
                put("jobs", [(job, to_json(record))]),
                put("datasets", [(number + shift, job, to_json(spec)) for number, spec in datasets]),
                Statement(f"INSERT INTO shards SELECT * FROM {STAGED}"),
                Statement(f"{known.text} ON CONFLICT DO NOTHING", known.parameters),
            ]
        )
    connection.stage(Statement(f"DROP TABLE IF EXISTS {STAGED}"))


def _chunks(rows: Iterator[Any]) -> Iterator[list[Any]]:
    while chunk := list(islice(rows, ROWS)):
        yield chunk
