"""Copies the data of one job between PostgreSQL and the SQLite files of ``--books`` (``job_copies.py``)."""

from __future__ import annotations

import sqlite3
from collections.abc import Iterator
from contextlib import closing
from itertools import islice
from pathlib import Path
from typing import Any

from msgspec.structs import replace

from seamarkd.common.json_records import to_json
from seamarkd.coordinator.model.job import JobRecord
from seamarkd.coordinator.storage.job_copies import new_copy
from seamarkd.coordinator.storage.postgres.changes import Statement, delete_run, insert, put
from seamarkd.coordinator.storage.postgres.connection import PostgresConnection
from seamarkd.coordinator.storage.reader import open_read_only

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
