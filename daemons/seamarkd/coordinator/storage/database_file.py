"""Finds out what a file with the name of the coordinator's database is, so that no other program's file is overwritten.

Seamark's databases are recognised by their tables. This module searches the bytes of the file for them, because a
damaged database has to be recognised too, and because SQLite may change a file when it opens it.
"""

from __future__ import annotations

import sqlite3
from contextlib import closing
from enum import Enum, auto
from pathlib import Path

from seamarkd.coordinator.storage.schema import TABLES

HEAD_SIZE = 1 << 16
"""Bytes at the start of a file that have the descriptions of the tables. They come first in a database, and in its log
before a checkpoint."""
HEADER = b"SQLite format 3\0"
UNWRITTEN = (b"", bytes(4))
LOGS = {
    "-wal": (*UNWRITTEN, b"\x37\x7f\x06\x82", b"\x37\x7f\x06\x83"),
    "-journal": (*UNWRITTEN, b"\xd9\xd5\x05\xf9"),
}
"""The valid first bytes of SQLite's log files, by file suffix."""
RESET = b"empty"
"""A user writes this word into the file to get a new, empty database."""


class FileKind(Enum):
    """The kind of file found at the database's path."""

    MISSING = auto()
    EMPTY = auto()
    """An empty file, or a database without tables."""
    RESET = auto()
    """A user asks for a new database."""
    SEAMARK = auto()
    """Seamark's database. It may be damaged."""
    FOREIGN_DATABASE = auto()
    """An intact database with other tables."""
    UNKNOWN = auto()
    """No database: another program's file, or the remains of Seamark's database."""


def file_kind(path: Path) -> FileKind:
    """Finds out what a file is, without changing or locking it.

    Raises:
        OSError: the file can't be read.
    """
    try:
        head = _head(path)
    except FileNotFoundError:
        return FileKind.MISSING
    log = path.with_name(f"{path.name}-wal")
    log_head = _head(log) if log.exists() else b""
    if has_tables(head) or (head.startswith(HEADER) and has_tables(log_head)):
        return FileKind.SEAMARK
    if head.strip() == RESET:
        return FileKind.RESET
    if head and not head.startswith(HEADER):
        return FileKind.UNKNOWN
    try:
        with closing(connect_immutable(path)) as connection:
            (tables,) = connection.execute("SELECT count(*) FROM sqlite_master").fetchone()
    except sqlite3.DatabaseError:
        return FileKind.UNKNOWN
    return FileKind.FOREIGN_DATABASE if tables or b"CREATE " in log_head else FileKind.EMPTY


def connect_immutable(path: Path) -> sqlite3.Connection:
    """Opens a database for reading, without locks and without its log. SQLite changes and creates no file."""
    return sqlite3.connect(f"{path.absolute().as_uri()}?mode=ro&immutable=1", uri=True)


def is_seamarks(path: Path) -> bool:
    """Whether the file is a database of Seamark, intact or damaged."""
    return path.is_file() and has_tables(_head(path))


def foreign_logs(path: Path) -> list[Path]:
    """Files of other programs that have the names of the database's logs. SQLite would delete them.

    Logs from an interrupted first start don't count.
    """
    found = []
    for suffix, beginnings in LOGS.items():
        file = path.with_name(path.name + suffix)
        if file.exists() and _head(file)[:4] not in beginnings:
            found.append(file)
    return found


def has_tables(head: bytes) -> bool:
    """Whether the start of a file describes one of Seamark's tables."""
    return any(table in head for table in TABLES)


def _head(path: Path) -> bytes:
    with path.open("rb") as file:
        return file.read(HEAD_SIZE)
