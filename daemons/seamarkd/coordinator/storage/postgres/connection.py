"""The coordinator's connection to PostgreSQL, which is made again after it has broken.

Changes are sent as one text, which costs one round trip. The server begins with them when it has the whole text, and
needs nothing more to commit them. So a coordinator that freezes or is cut off never leaves a transaction open, and
can't block the next leader.

Each transaction checks first whether this coordinator leads, and whether its connection is the newest one. So changes
that a broken connection has sent take effect before those of the next connection, or never.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial
from typing import Any

import psycopg
from psycopg import errors

from seamarkd.coordinator.storage.postgres.changes import Statement, translated, with_nul
from seamarkd.coordinator.storage.postgres.schema import NEWER_SHARD, OLD_CONNECTION, OTHER_LEADER, prepare
from seamarkd.errors import DatabaseFileError, LostConnectionError, LostLeadershipError
from seamarkd.runtime import postgres
from seamarkd.runtime.postgres import Connection, reason

SILENCE = 3
"""Seconds without a response from the peer after which a connection counts as lost."""
TIME_LIMITS = (1_000, 600_000)
"""Milliseconds that the server gives each statement of a commit. Another head that wants to lead has to wait for them,
so only a commit that can't be done in the first limit gets the second one."""
LEADS = f"""
SELECT seamark_require(
    (SELECT true FROM leaders WHERE role = 'coordinator' AND epoch = %s FOR KEY SHARE), '{OTHER_LEADER}', '')
"""
"""SQL that checks that this coordinator is the leader, and blocks a takeover until the transaction ends.

The leader can still renew its lease, because that changes no key of the row.
"""
NEWEST = f"""
SELECT seamark_require(
    (SELECT true FROM seamark WHERE name = 'connection' AND value = %s FOR SHARE), '{OLD_CONNECTION}', '')
"""
REPLACE_CONNECTION = "UPDATE seamark SET value = value + 1 WHERE name = 'connection' RETURNING value"
LOST = ("08", "57P")
"""SQLSTATE prefixes that indicate a lost connection."""


class Rows(list[tuple[Any, ...]]):
    """The result of a statement, with the methods of a cursor."""

    def fetchone(self) -> tuple[Any, ...] | None:
        return self[0] if self else None

    def fetchall(self) -> list[tuple[Any, ...]]:
        return self


class PostgresConnection:
    """The connection of one coordinator.

    Args:
        url: the database.
        epoch: the coordinator's, as in the table ``leaders``.

    Raises:
        DatabaseFileError: see ``place_of`` and ``prepare``.
        LostConnectionError: the server can't be reached.
        LostLeadershipError: another head leads.
    """

    def __init__(self, url: str, epoch: int) -> None:
        self.place = place_of(url)
        self._url = url
        self._epoch = epoch
        self._number = 0
        """The sequence number of the current connection, which is also stored in the database."""
        self._connection: Connection | None = None
        self._attempt(lambda connection: None)

    def execute(self, statement: str, parameters: Sequence[Any] = (), /) -> Rows:
        """Runs a statement that reads. Its placeholders are question marks, as for SQLite."""
        return self._attempt(lambda connection: query(connection, statement, parameters))

    def write(self, statements: Sequence[Statement]) -> None:
        """Runs these statements in one transaction, which is durable when this returns.

        Raises:
            LostLeadershipError: another head leads; nothing was written.
            DatabaseFileError: it is not known whether they were written. They can be sent again.
        """
        for limit in TIME_LIMITS:
            try:
                self._attempt(partial(self._write, limit, statements))
            except _TooSlow:
                if limit == TIME_LIMITS[-1]:
                    raise
            else:
                return

    def close(self) -> None:
        """Closes the connection."""
        if self._connection is not None:
            self._connection.close()
            self._connection = None

    def _write(self, limit: int, statements: Sequence[Statement], connection: Connection) -> None:
        first = Statement(f"SET LOCAL statement_timeout = {limit}")
        run_all(connection, [first, Statement(LEADS, (self._epoch,)), Statement(NEWEST, (self._number,)), *statements])

    def _attempt[T](self, work: Callable[[Connection], T]) -> T:
        """Calls ``work`` with the connection. If an old connection turns out to be broken, tries a new one."""
        while True:
            is_new = self._connection is None
            try:
                if self._connection is None:
                    self._connection = self._connect()
                return work(self._connection)
            except psycopg.Error as error:
                closed = self._connection is None or self._connection.raw.closed
                lost = closed or (error.sqlstate or "").startswith(LOST)
                if lost:
                    self.close()
                if is_new or not lost:
                    raise self._explained(error, lost=lost) from None

    def _connect(self) -> Connection:
        connection = connect(self._url)
        try:
            prepare(lambda text, parameters: run(connection, text, parameters), self.place)
            both = [Statement(LEADS, (self._epoch,)), Statement(REPLACE_CONNECTION)]
            ((self._number,),) = run_all(connection, both)
        except BaseException:
            connection.close()
            raise
        return connection

    def _explained(self, error: psycopg.Error, *, lost: bool) -> DatabaseFileError:
        if error.sqlstate == OTHER_LEADER:
            return LostLeadershipError(f"{self.place}: another head leads, so epoch {self._epoch} may no longer write")
        if error.sqlstate == NEWER_SHARD:
            return DatabaseFileError(f"{self.place}: {error.diag.message_primary}")
        too_slow = isinstance(error, errors.QueryCanceled)
        kind = _TooSlow if too_slow else LostConnectionError if lost else DatabaseFileError
        return kind(f"{self.place}: {reason(error, self._url)}")


class _TooSlow(DatabaseFileError):
    """The server has ended a statement at its time limit."""


def connect(url: str) -> Connection:
    """A connection whose statements have no time limit.

    Raises:
        psycopg.Error: the server can't be reached, or refuses the connection.
    """
    return postgres.connect(url, "seamark coordinator database", time_limit=0, silence=SILENCE)


def run(connection: Connection, text: str, parameters: Sequence[Any] = ()) -> list[tuple[Any, ...]]:
    """Runs the statements in a text as one transaction. Returns the rows of the last one."""
    with connection.execute(text, parameters) as cursor:
        return cursor.fetchall() if cursor.description else []


def query(connection: Connection, statement: str, parameters: Sequence[Any]) -> Rows:
    """Runs a statement of ``DatabaseReader``, and returns its rows as SQLite would."""
    rows = run(connection, *translated(statement, parameters))
    if rows and any(isinstance(value, str) for value in rows[0]):
        rows = [tuple(with_nul(value) if isinstance(value, str) else value for value in row) for row in rows]
    return Rows(rows)


def run_all(connection: Connection, statements: Sequence[Statement]) -> list[tuple[Any, ...]]:
    """Runs these statements as one transaction. Returns the rows of the last one."""
    text = ";\n".join(statement.text for statement in statements)
    return run(connection, text, [value for statement in statements for value in statement.parameters])


def place_of(url: str) -> str:
    """Names the database for logs and errors, without user and password.

    Raises:
        DatabaseFileError: the URL is wrong. The message does not quote it.
    """
    try:
        known = psycopg.conninfo.conninfo_to_dict(url)
    except (psycopg.Error, UnicodeDecodeError):
        known = {}
    hosts, ports = str(known.get("host") or "localhost").split(","), str(known.get("port") or "5432").split(",")
    if not known or any("@" in host for host in hosts) or not all(port.isdecimal() for port in ports if port):
        raise DatabaseFileError(
            "coordinator.database is not the URL of a PostgreSQL database: write postgresql://USER:PASSWORD@HOST:PORT/"
            "DATABASE, with %XX for special characters in the password"
        )
    places = [f"{host}:{ports[min(at, len(ports) - 1)] or 5432}" for at, host in enumerate(hosts)]
    return f"PostgreSQL at {','.join(places)}"
