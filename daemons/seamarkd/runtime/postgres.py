"""Connections to the cluster's PostgreSQL database. Its password appears in no error.

A pooler such as PgBouncer may run each transaction in another session of the server, and share its sessions with other
programs. So nothing is kept in a session: no setting, no prepared statement and no temporary table. Each transaction
begins with the settings that it needs.
"""

from __future__ import annotations

import importlib.util
import re
import select
from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING, Any, Self

from seamark._base.passwords import without_passwords
from seamarkd.config.settings import SettingsError

if TYPE_CHECKING:
    import psycopg

CONNECT_TIMEOUT = 2
"""Seconds until the server has to accept a new connection, and again until it has to answer on it."""
ENCODING = "utf8"
"""The client encoding. Without it, psycopg returns bytes instead of strings for a SQL_ASCII database."""
WRITABLE = "read-write"
"""The session attribute that selects a writable server among several, since a replica is not sufficient."""
SETTINGS = "SET TRANSACTION ISOLATION LEVEL READ COMMITTED; SET LOCAL synchronous_commit = on;"
SESSION = "SELECT quote_ident(current_schema()), current_setting('search_path'), pg_backend_pid()"
KEEPALIVES = """
SET tcp_user_timeout = 3000; SET tcp_keepalives_idle = 1; SET tcp_keepalives_interval = 1;
SET tcp_keepalives_count = 3"""
"""TCP keepalive settings that make the server close the session of a lost head.

These are the only session-level settings, so they are not applied through a pooler.
"""
WITHOUT_OPTIONS = "remove options from the URL, and set the user's schema with ALTER ROLE ... SET search_path"


def psycopg_or_advice() -> None:
    """Raises SettingsError if the client of PostgreSQL is not installed."""
    if importlib.util.find_spec("psycopg") is None:
        raise SettingsError(["coordinator.database needs psycopg: pip install 'psycopg[binary]'"])


class Connection:
    """A connection that uses only the first schema of the search path, because a later one may be another cluster's.

    Attributes:
        raw: psycopg's connection.
        pooled: whether a pooler is between this process and the server.
        schema: the name of the schema, quoted for SQL.
    """

    def __init__(self, raw: psycopg.Connection[Any], time_limit: int) -> None:
        import psycopg

        self.raw = raw
        self._settings = f"{SETTINGS} SET LOCAL statement_timeout = {time_limit};"
        _wait_for_session(raw)
        ((self.schema, search_path, process),) = self.execute(SESSION)
        # A pooler makes up the process id that a client gets when it connects.
        self.pooled: bool = process != raw.info.backend_pid
        if not self.pooled:
            self.execute(KEEPALIVES)
        elif not has_effect(raw.info.options, search_path):
            raise psycopg.ProgrammingError(f"the pooler ignores the search_path in the address: {WITHOUT_OPTIONS}")
        if self.schema is None:
            raise psycopg.ProgrammingError(
                f"no schema of the search path ({search_path}) exists that the user may use: "
                "create it with CREATE SCHEMA, or GRANT USAGE, CREATE on it"
            )
        self._settings += f" SET LOCAL search_path = {self.schema};"

    def execute(self, text: str, parameters: Sequence[Any] | Mapping[str, Any] = ()) -> psycopg.Cursor[Any]:
        """Runs the statements in a text as one transaction, in one round trip. Returns the rows of the last one."""
        settings = self._settings.replace("%", "%%") if parameters else self._settings
        cursor = self.raw.execute(f"{settings}\n{text}".encode(), parameters or None)
        while cursor.nextset():
            pass
        return cursor

    def close(self) -> None:
        """Closes the connection."""
        self.raw.close()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *exception: object) -> None:
        self.close()


def connect(url: str, name: str, *, time_limit: int = 1_000, silence: int = 1) -> Connection:
    """Connects to the database.

    Args:
        url: ``coordinator.database``.
        name: the ``application_name`` shown in the server's list of connections.
        time_limit: milliseconds that the server gives each statement; 0 for no limit.
        silence: seconds after which a connection whose other end does not answer counts as broken.

    Raises:
        psycopg.Error: the database can't be reached, or has no schema for the tables.
    """
    import psycopg

    raw = psycopg.connect(
        url,
        autocommit=True,
        cursor_factory=psycopg.ClientCursor,
        prepare_threshold=None,
        application_name=name,
        client_encoding=ENCODING,
        target_session_attrs=psycopg.conninfo.conninfo_to_dict(url).get("target_session_attrs") or WRITABLE,
        connect_timeout=CONNECT_TIMEOUT,
        tcp_user_timeout=silence * 1_000,
        keepalives_idle=1,
        keepalives_interval=1,
        keepalives_count=silence,
    )
    try:
        return Connection(raw, time_limit)
    except BaseException:
        raw.close()
        raise


def _wait_for_session(raw: psycopg.Connection[Any]) -> None:
    """Runs a trivial query with a timeout, to check that a server session is available.

    A pooler accepts a client even if it has no free session, and then blocks the first statement for minutes.
    """
    import psycopg

    raw.pgconn.send_query(b"SELECT")
    answer = select.poll()
    answer.register(raw, select.POLLIN)
    if not answer.poll(CONNECT_TIMEOUT * 1_000):
        raise psycopg.OperationalError("connected, but no answer (a pooler's pool is full, or its server is down)")
    while (result := raw.pgconn.get_result()) is not None:
        if result.status == psycopg.pq.ExecStatus.FATAL_ERROR:
            raise psycopg.OperationalError(result.error_message.decode(errors="replace"))


def has_effect(options: str, search_path: str) -> bool:
    """Whether a session has the search path that the options of its connection ask for, if they ask for one."""
    asked = re.findall(r"search_path=((?:\\.|\S)*)", options)
    return not asked or re.findall(r"\w+", asked[-1].lower()) == re.findall(r"\w+", search_path.lower())


def why_not(error: psycopg.Error, url: str) -> str:
    """The first line of an error, without the password."""
    import psycopg

    text = (str(error).splitlines() or [type(error).__name__])[0]
    try:
        password = str(psycopg.conninfo.conninfo_to_dict(url).get("password") or "")
    except psycopg.Error:  # the text may quote any part of the address
        return "coordinator.database is not a valid address: write a special character of the password as %XX"
    return without_passwords(text.replace(password, "***") if password else text)


def cure(error: psycopg.Error) -> str:
    """Returns a suggested fix for a database error, or ``""`` if none is known or the error already includes one."""
    import psycopg

    if isinstance(error, psycopg.errors.InsufficientPrivilege):
        return "give the user of coordinator.database the rights that seamark doctor names"
    if isinstance(error, psycopg.errors.ReadOnlySqlTransaction):
        return "name the primary server in coordinator.database"
    if isinstance(error, psycopg.errors.DiskFull):
        return "free some space on the disk of the server"
    if "unsupported startup parameter" in str(error):
        return f"the pooler does not forward connection options, so {WITHOUT_OPTIONS}"
    if isinstance(error, psycopg.OperationalError):
        return "check the database server and the network connection to it"
    return ""


def reason(error: psycopg.Error, url: str) -> str:
    """Formats a database error and its suggested fix as one line, with the password redacted."""
    return ": ".join(filter(None, (why_not(error, url), cure(error))))
