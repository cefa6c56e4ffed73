"""Backups of the coordinator's database, and its replacement by one when it is damaged.

``VACUUM INTO`` makes a backup of the running database. It replaces the older one only when it is complete on disk. A
damaged database is never overwritten or deleted: it is renamed, and the newest intact backup takes its place. A file
that has the name of a backup but is none stays as it is.
"""

from __future__ import annotations

import os
import sqlite3
from collections.abc import Iterator
from contextlib import closing
from itertools import count, islice, pairwise
from pathlib import Path

from seamark._base.files import fsync, write
from seamarkd.coordinator.storage.database_file import HEAD_SIZE, connect_immutable, is_seamarks

KEPT = 2
"""The number of backups."""
FILE_SUFFIXES = ("", "-wal", "-shm")
"""The suffixes of the files that belong to one database."""


def backup_paths(path: Path) -> list[Path]:
    """The paths of a database's backups, the newest first, whether they exist or not."""
    return list(islice((file for file in _names(path) if is_seamarks(file) or not os.path.lexists(file)), KEPT))


def foreign_files(path: Path) -> list[Path]:
    """Returns the files that are named like a backup but are not Seamark databases."""
    return [file for file in islice(_names(path), KEPT) if os.path.lexists(file) and not is_seamarks(file)]


def _names(path: Path) -> Iterator[Path]:
    return (path.with_name(f"{path.name}.backup-{number}") for number in count(1))


def make_backup(connection: sqlite3.Connection, path: Path, *, replace_older: bool = False) -> None:
    """Makes a new backup.

    Args:
        connection: to the database, outside of a transaction.
        path: of the database.
        replace_older: also replaces the older backups, because they have data that must be deleted.

    Raises:
        sqlite3.Error, OSError: the backup failed, or not all older ones were replaced.
    """
    fresh = path.with_name(f"{path.name}.backup-new")
    remove_unfinished(fresh)
    try:
        connection.execute("VACUUM INTO ?", (str(fresh),))
        fsync(fresh)
    except BaseException:
        fresh.unlink(missing_ok=True)
        raise
    found = backup_paths(path)
    for newer, older in reversed(list(pairwise(found))):
        if newer.exists():
            newer.rename(older)
    fresh.rename(found[0])
    for older in found[1:] if replace_older else ():
        if older.exists():
            write(older, found[0], sync="content", unfinished=fresh)
    fsync(path.parent)


def remove_unfinished(copy: Path) -> None:
    """Removes an incomplete backup. Its first page may be empty, because SQLite may write it last."""
    if not os.path.lexists(copy):
        return
    with copy.open("rb") as file:
        unwritten = not file.read(HEAD_SIZE).strip(b"\0")
    if not unwritten and not is_seamarks(copy):
        raise FileExistsError(f"{copy} is not Seamark's: move it away")
    copy.unlink()


def restore(path: Path, why: str) -> str:
    """Replaces a damaged or missing database by its newest intact backup.

    Returns:
        What was done, for the user; empty if there is no intact backup. Then nothing was changed.

    Raises:
        OSError: a file can't be moved or written.
    """
    intact = newest_intact(path)
    if intact is None:
        return ""
    fresh = path.with_name(f"{path.name}.restored")
    remove_unfinished(fresh)
    damaged = _path_for_damaged(path)
    for suffix in FILE_SUFFIXES:
        part = path.with_name(path.name + suffix)
        if part.exists():
            part.rename(damaged.with_name(damaged.name + suffix))
    write(path, intact, unfinished=fresh)
    kept = f", and was moved to {damaged.name}" if damaged.exists() else ""
    return f"{path} {why}{kept}; the copy {intact.name} takes its place: later changes are lost"


def newest_intact(path: Path) -> Path | None:
    """The newest backup without damage."""
    return next((backup for backup in backup_paths(path) if _is_intact(backup)), None)


def _path_for_damaged(path: Path) -> Path:
    names = (path.with_name(f"{path.name}.damaged-{number}") for number in count(1))
    return next(name for name in names if not any(os.path.lexists(f"{name}{suffix}") for suffix in FILE_SUFFIXES))


def _is_intact(copy: Path) -> bool:
    if not copy.exists():
        return False
    try:
        with closing(connect_immutable(copy)) as connection:
            return bool(connection.execute("PRAGMA integrity_check").fetchone() == ("ok",))
    except sqlite3.Error:
        return False
