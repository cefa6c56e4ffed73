"""Reads and replaces the content of an SQLite database through SQLite, so that open connections stay valid.

Closing a plain descriptor of the file would also release the locks of these connections.
"""

from __future__ import annotations

import contextlib
import os
import tempfile
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from seamark._base.patching import unpatched

COMPANIONS = ("-journal", "-wal", "-shm")
"""The suffixes of the files that SQLite keeps beside a database."""


@contextlib.contextmanager
def _connected(path: str | Path) -> Iterator[Any]:
    """Yields a connection. Raises OSError if the file is no database, or another connection is in a transaction."""
    import sqlite3

    try:
        with contextlib.closing(unpatched(sqlite3.connect)(path, timeout=0, isolation_level=None)) as connection:
            # A backup would wait forever for such a transaction, and a copy would lack its rows.
            connection.executescript("begin exclusive; rollback")
            yield connection
    except sqlite3.Error as error:
        raise OSError(str(error)) from None


def content_of(path: str) -> bytes:
    """Returns the bytes of a database, with the changes that are still in its write-ahead log."""
    with _connected(path) as connection:
        return bytes(connection.serialize()) if connection.execute("pragma page_count").fetchone()[0] else b""


def fill(path: str, content: bytes | Path) -> None:
    """Replaces all tables of a database with those in ``content``."""
    with tempfile.TemporaryDirectory() as directory:
        if isinstance(source := content, bytes):
            (source := Path(directory, "content")).write_bytes(content)  # type: ignore[arg-type]
        with _connected(source) as saved, _connected(path) as present:
            saved.backup(present)


def recover(path: str) -> None:
    """Merges the journal that a killed process has left, so that the database is a single file."""
    if any(os.path.exists(path + suffix) for suffix in COMPANIONS):
        with _connected(path):
            pass
