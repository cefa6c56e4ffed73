"""Reads the coordinator's PostgreSQL database for the command line, also while a coordinator uses it."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import closing, contextmanager
from typing import Any

import psycopg

from seamarkd.coordinator.storage.postgres.connection import Rows, connect, place_of, query
from seamarkd.coordinator.storage.reader import DatabaseReader
from seamarkd.coordinator.storage.schema import SCHEMA_VERSION
from seamarkd.errors import DatabaseFileError
from seamarkd.runtime.postgres import Connection, reason


class PostgresReader(DatabaseReader):
    """A ``DatabaseReader`` for PostgreSQL. It overrides the two methods that query SQLite's catalogue."""

    def version(self) -> int:
        """The version of the SQLite tables that have the same columns."""
        return SCHEMA_VERSION

    def has_table(self, table: str) -> bool:
        """Always true, because a coordinator creates all tables when it connects."""
        return True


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
        DatabaseFileError: it can't be reached, or no coordinator has ever used it.
    """
    place = place_of(url)
    try:
        with closing(connect(url)) as connection:
            yield PostgresReader(_Reading(connection))
    except psycopg.errors.UndefinedTable:
        raise DatabaseFileError(f"{place} has no jobs: no coordinator has used it") from None
    except psycopg.Error as error:
        raise DatabaseFileError(f"{place}: {reason(error, url)}") from None
