"""Moves the jobs of an SQLite database into an empty PostgreSQL database."""

from __future__ import annotations

import sqlite3
import tempfile
from collections.abc import Iterable
from contextlib import closing
from pathlib import Path
from typing import Any

import psycopg

from seamarkd.coordinator.storage.head_restore import Restored, prepare_copy
from seamarkd.coordinator.storage.postgres.changes import storable
from seamarkd.coordinator.storage.postgres.connection import connect, place_of, run
from seamarkd.coordinator.storage.postgres.schema import SET_VERSION, prepare
from seamarkd.errors import DatabaseFileError
from seamarkd.runtime.daemon_epoch import HIGHEST, epoch_of_new_head, last_epoch
from seamarkd.runtime.leadership import TABLES
from seamarkd.runtime.postgres import Connection, reason

ROLES = ("coordinator", "lighthouse")
COPIED = ("jobs", "incidents", "datasets", "shards", "replies", "decisions", "nodes", "time_accounts")
"""Tables that have the same rows in both databases."""
SETTINGS = "SET LOCAL idle_in_transaction_session_timeout = 0; SET LOCAL standard_conforming_strings = on"
"""Settings for the import. Without ``standard_conforming_strings``, psycopg's COPY would store bytes escaped."""


def import_database(path: Path, url: str) -> Restored:
    """Writes all that an SQLite database has into a PostgreSQL database, in one transaction.

    As after ``seamark restore``, the next coordinator asks the nodes which of the jobs still run. The epochs in the
    table ``leaders`` get higher than those of the head that wrote the file.

    Args:
        path: a coordinator's database, or a copy of it. No coordinator may use it. It is not changed.
        url: the PostgreSQL database.

    Raises:
        DatabaseFileError: the file can't be used, or the PostgreSQL database has jobs or a head. Nothing was changed.
        OSError: the file can't be read.
    """
    place = place_of(url)
    with tempfile.TemporaryDirectory(prefix="seamark-") as directory:
        local = Path(directory, "coordinator.db")
        restored, epoch = prepare_copy(path, local)
        epoch = max(epoch, *(last_epoch(path.with_name(f"{role}.epoch")) for role in ROLES))
        try:
            with closing(connect(url)) as connection, closing(sqlite3.connect(local)) as file:
                prepare(lambda text, parameters: run(connection, text, parameters), place)
                run(connection, TABLES)
                with connection.raw.transaction():
                    run(connection, SETTINGS)
                    _refuse_used(connection, place)
                    _copy(connection, file)
                    _raise_epochs(connection, epoch, place)
        except psycopg.Error as error:
            raise DatabaseFileError(f"{place}: {reason(error, url)}") from None
    return restored


def _refuse_used(connection: Connection, place: str) -> None:
    run(connection, "LOCK TABLE leaders, jobs IN ACCESS EXCLUSIVE MODE")
    for role, holder in run(connection, "SELECT role, holder FROM leaders WHERE expires > clock_timestamp()"):
        raise DatabaseFileError(f"the {role} at {holder} uses {place}: end it first (seamark down --keep-jobs)")
    names = [name for (name,) in run(connection, "SELECT name FROM jobs ORDER BY name LIMIT 3")]
    if names:
        raise DatabaseFileError(
            f"{place} has jobs already ({', '.join(names)}). To keep them, run seamark up. To use the file "
            "instead, name an empty database in coordinator.database"
        )


def _copy(connection: Connection, file: sqlite3.Connection) -> None:
    run(connection, "DELETE FROM nodes; DELETE FROM time_accounts")
    for table in COPIED:
        _add(connection, table, file.execute(f"SELECT * FROM {table}"))
    # An empty database may have an earlier schema, but ``prepare_copy`` has migrated these rows.
    run(connection, SET_VERSION)
    # The first coordinator replaces the 0 by its epoch.
    run(connection, "INSERT INTO seamark VALUES ('restored', 0) ON CONFLICT (name) DO UPDATE SET value = 0")


def _add(connection: Connection, table: str, rows: Iterable[Any]) -> None:
    with connection.raw.cursor() as cursor, cursor.copy(f"COPY {table} FROM STDIN".encode()) as copy:
        for row in rows:
            copy.write_row(storable(row))


def _raise_epochs(connection: Connection, epoch: int, place: str) -> None:
    known = [epoch, *(found for (found,) in run(connection, "SELECT epoch FROM leaders"))]
    above = epoch_of_new_head(max(known))
    if above >= HIGHEST:
        raise DatabaseFileError(f"{place} or the file has the epoch {max(known)}, and the highest is {HIGHEST}")
    for role in ROLES:
        run(
            connection,
            "INSERT INTO leaders VALUES (%s, '', %s, clock_timestamp()) ON CONFLICT (role) DO UPDATE "
            "SET holder = '', epoch = excluded.epoch, expires = excluded.expires",
            (role, above),
        )
