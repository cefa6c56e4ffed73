"""Reads the coordinator's PostgreSQL database for the command line, also while a coordinator uses it."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import closing, contextmanager
from typing import Any

import psycopg

from seamarkd.coordinator.storage.postgres.changes import with_nul, without_nul
from seamarkd.coordinator.storage.postgres.connection import Connection, Rows, connect, place_of, reason, run
from seamarkd.coordinator.storage.reader import DatabaseReader
from seamarkd.errors import DatabaseFileError


class _Reading:
    """A connection that changes nothing, and needs no lease."""

    def __init__(self, connection: Connection) -> None:
        self._connection = connection
        self.close = connection.close

    def execute(self, statement: str, parameters: Sequence[Any] = (), /) -> Rows:
        values = [without_nul(one) if isinstance(one, str) else one for one in parameters]
        found = run(self._connection, statement.replace("?", "%s"), values)
        return Rows(tuple(with_nul(one) if isinstance(one, str) else one for one in row) for row in found)


@contextmanager
def open_postgres(url: str) -> Iterator[DatabaseReader]:
    """Opens the database of ``coordinator.database``.

    Raises:
        DatabaseFileError: it can't be reached, or no coordinator has ever used it.
    """
    place = place_of(url)
    try:
        with closing(connect(url)) as connection:
            run(connection, "SET default_transaction_read_only = on")
            yield DatabaseReader(_Reading(connection))
    except psycopg.errors.UndefinedTable:
        raise DatabaseFileError(f"{place} has no jobs: no coordinator has used it") from None
    except psycopg.Error as error:
        raise DatabaseFileError(f"{place}: {reason(error, url)}") from None
