"""Reads the coordinator's PostgreSQL database for the command line, also while a coordinator uses it."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import closing, contextmanager
from typing import Any

import psycopg

from seamarkd.coordinator.model.failures.incidents import KEPT
from seamarkd.coordinator.storage.migrations.tables import upgraded_rows
from seamarkd.coordinator.storage.postgres.connection import Rows, connect, place_of, query
from seamarkd.coordinator.storage.postgres.schema import GET_VERSION, SCHEMA_VERSION
from seamarkd.coordinator.storage.reader import DatabaseReader
from seamarkd.coordinator.storage.schema import refuse_newer
from seamarkd.errors import DatabaseFileError
from seamarkd.runtime.postgres import Connection, reason


class _MigratingReader(DatabaseReader):
    """Reads the jobs of a database that no coordinator of this release has migrated yet."""

    def _job_record(self, name: str) -> bytes | None:
        rows = upgraded_rows(self._connection.execute, name)
        return dict(rows.jobs).get(name)

    def _incident_rows(self, job: str) -> list[tuple[bytes]]:
        rows = upgraded_rows(self._connection.execute, job)
        return [(record,) for _, _, record in rows.incidents[-KEPT:]]


class _Reading:
    """A connection that changes nothing, and needs no lease."""

    def __init__(self, connection: Connection) -> None:
        self._connection = connection
        self.close = connection.close

    def execute(self, statement: str, parameters: Sequence[Any] = (), /) -> Rows:
        return query(self._connection, f"SET TRANSACTION READ ONLY; {statement}", parameters)


@contextmanager
def open_postgres(url: str) -> Iterator[DatabaseReader]:
    """Opens the database of ``coordinator.database``.

    Raises:
        DatabaseFileError: it can't be reached, has a newer schema, or no coordinator has ever used it.
    """
    place = place_of(url)
    try:
        with closing(connect(url)) as connection:
            reading = _Reading(connection)
            ((version,),) = reading.execute(GET_VERSION)
            refuse_newer(place, version, SCHEMA_VERSION)
            yield DatabaseReader(reading) if version == SCHEMA_VERSION else _MigratingReader(reading)
    except psycopg.errors.UndefinedTable:
        raise DatabaseFileError(f"{place} has no jobs: no coordinator has used it") from None
    except psycopg.Error as error:
        raise DatabaseFileError(f"{place}: {reason(error, url)}") from None
