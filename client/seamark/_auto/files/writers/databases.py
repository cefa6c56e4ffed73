"""Reads and replaces the content of an SQLite database through SQLite, so that open connections stay valid.

Closing a plain descriptor of the file would also release the locks of these connections.
"""

from __future__ import annotations

import contextlib
import functools
import io
import os
import tempfile
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any, cast

from seamark._auto.files.writers.last_versions import LastVersions
from seamark._base.patching import unpatched

COMPANIONS = ("-journal", "-wal", "-shm")
"""The suffixes of the files that SQLite keeps beside a database."""
STATEMENTS = ("execute", "executemany", "executescript")
HEADER = b"SQLite format 3\0"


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


def is_part_of_database(path: str) -> bool:
    """Whether a file is a database or one of its `COMPANIONS`. It releases this process's locks of that database."""
    name = next((path.removesuffix(suffix) for suffix in COMPANIONS if path.endswith(suffix)), path)
    with contextlib.suppress(OSError), io.FileIO(name) as file:
        return file.read(len(HEADER)) == HEADER
    return False


def watched_connection(path: str, versions: LastVersions) -> type:
    """Returns a subclass of ``sqlite3.Connection`` that tells ``versions`` of each call which may write to ``path``."""
    import sqlite3

    def watched(method: Callable[..., Any]) -> Callable[..., Any]:
        @functools.wraps(method)
        def call(self: Any, *arguments: Any, **named: Any) -> Any:
            only_reads = arguments and isinstance(arguments[0], str) and arguments[0][:6].lower() == "select"
            if only_reads:
                return method(self, *arguments, **named)
            with versions.writing(path):
                result = method(self, *arguments, **named)
            if getattr(result, "description", None):
                # A statement that returns rows, such as a pragma, commits only after its last row.
                versions.await_write(path)
            return result

        return call

    def subclass(base: type, names: tuple[str, ...]) -> Any:
        return type(base.__name__, (base,), {name: watched(getattr(base, name)) for name in names})

    def in_new_cursor(name: str) -> Callable[..., Any]:
        return lambda self, *arguments: getattr(self.cursor(), name)(*arguments)

    def close_quietly(connection: Any) -> None:
        # The last connection merges the write-ahead log. Python may be shutting down.
        with contextlib.suppress(Exception):
            connection.close()

    cursor = subclass(sqlite3.Cursor, STATEMENTS)
    factory = subclass(sqlite3.Connection, ("commit", "rollback", "close", "__exit__"))
    for name in STATEMENTS:
        setattr(factory, name, in_new_cursor(name))
    factory.cursor = lambda self, factory=cursor: sqlite3.Connection.cursor(self, factory)
    factory.__del__ = close_quietly
    return cast(type, factory)
