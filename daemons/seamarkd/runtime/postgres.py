"""Connections to the suite's PostgreSQL database. Its password appears in no error."""

from __future__ import annotations

import importlib.util
from typing import TYPE_CHECKING, Any

from seamark.passwords import without_passwords
from seamarkd.config.settings import SettingsError

if TYPE_CHECKING:
    import psycopg

CONNECT_TIMEOUT = 2
ENCODING = "utf8"
"""From a database with the encoding SQL_ASCII, psycopg would otherwise return bytes in place of texts."""
WRITABLE = "read-write"
"""Of several servers, a replica is not enough."""
SILENCE_MS = 1_000
"""Milliseconds after which a statement, or a connection whose other end does not answer, counts as failed."""


def psycopg_or_advice() -> None:
    """Raises SettingsError if the client of PostgreSQL is not installed."""
    if importlib.util.find_spec("psycopg") is None:
        raise SettingsError(["coordinator.database needs psycopg: pip install 'seamark[postgresql]'"])


def connect(url: str, name: str) -> psycopg.Connection[Any]:
    """A connection on which each statement is a transaction.

    Args:
        url: ``coordinator.database``.
        name: how the server's list of connections names it.

    Raises:
        psycopg.Error: the database can't be reached.
    """
    import psycopg

    # The address may choose a schema by these options.
    given = psycopg.conninfo.conninfo_to_dict(url)
    options = given.get("options") or ""
    return psycopg.connect(
        url,
        autocommit=True,
        application_name=name,
        client_encoding=ENCODING,
        target_session_attrs=given.get("target_session_attrs") or WRITABLE,
        connect_timeout=CONNECT_TIMEOUT,
        tcp_user_timeout=SILENCE_MS,
        keepalives_idle=1,
        keepalives_interval=1,
        keepalives_count=1,
        options=f"{options} -c statement_timeout={SILENCE_MS} -c synchronous_commit=on",
    )


def why_not(error: psycopg.Error, url: str) -> str:
    """The first line of an error, without the password."""
    import psycopg

    text = (str(error).splitlines() or [type(error).__name__])[0]
    try:
        password = str(psycopg.conninfo.conninfo_to_dict(url).get("password") or "")
    except psycopg.Error:  # the text may quote any part of the address
        return "coordinator.database is not a valid address: write a special character of the password as %XX"
    return without_passwords(text.replace(password, "***") if password else text)
