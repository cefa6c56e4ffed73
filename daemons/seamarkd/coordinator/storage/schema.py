"""The tables of the coordinator's SQLite database. ``migrations`` creates them, and raises a file's version."""

from __future__ import annotations

import sqlite3

from seamarkd.errors import DatabaseFileError

SCHEMA_VERSION = 3
_SCHEMA = """
CREATE TABLE starts (epoch INTEGER PRIMARY KEY) STRICT;
CREATE TABLE jobs (name TEXT PRIMARY KEY, record BLOB NOT NULL) STRICT;
CREATE TABLE incidents (
    job TEXT NOT NULL, number INTEGER NOT NULL, record BLOB NOT NULL, PRIMARY KEY (job, number)
) STRICT, WITHOUT ROWID;
CREATE TABLE datasets (number INTEGER PRIMARY KEY, job TEXT NOT NULL, spec BLOB NOT NULL) STRICT;
CREATE INDEX datasets_of_job ON datasets (job);
CREATE TABLE shards (
    dataset INTEGER NOT NULL, shard INTEGER NOT NULL, state INTEGER NOT NULL, lease_id INTEGER NOT NULL,
    consumer TEXT NOT NULL, member TEXT NOT NULL, node TEXT NOT NULL, digest TEXT NOT NULL, account BLOB NOT NULL,
    PRIMARY KEY (dataset, shard)
) STRICT, WITHOUT ROWID;
CREATE TABLE replies (
    job TEXT NOT NULL, consumer TEXT NOT NULL, request INTEGER NOT NULL, answer BLOB NOT NULL,
    PRIMARY KEY (job, consumer)
) STRICT, WITHOUT ROWID;
CREATE TABLE decisions (number INTEGER PRIMARY KEY, job TEXT NOT NULL, record BLOB NOT NULL) STRICT;
CREATE INDEX decisions_of_job ON decisions (job);
CREATE TABLE nodes (name TEXT PRIMARY KEY, record BLOB NOT NULL) STRICT;
CREATE TABLE time_accounts (name TEXT PRIMARY KEY, record BLOB NOT NULL) STRICT
"""
_STATEMENTS = [text.strip() for text in _SCHEMA.split(";")]
TABLES = [text.encode() for text in _STATEMENTS if text.startswith("CREATE TABLE")]
"""The statements that create the tables. SQLite keeps them in the file as they are."""
CLEAN_END = 0
"""Marker in the table ``starts``: the coordinator shut down after its last change, so no job has started since."""


def create_missing_tables(connection: sqlite3.Connection) -> None:
    """Creates the tables and indexes that the database does not have."""
    existing = {name for (name,) in connection.execute("SELECT name FROM sqlite_master")}
    for statement in _STATEMENTS:
        name = statement.split()[2]
        if name not in existing:
            connection.execute(statement)


def version_of(connection: sqlite3.Connection) -> int:
    """Returns the schema version of a database; 0 if it has no tables yet."""
    (version,) = connection.execute("PRAGMA user_version").fetchone()
    return int(version)


def refuse_newer(place: object, version: int, own_version: int = SCHEMA_VERSION) -> None:
    """Raises DatabaseFileError if the database at ``place`` has a schema that this release does not know."""
    if version > own_version:
        raise DatabaseFileError(
            f"{place} has schema version {version}, this Seamark writes {own_version}: start the Seamark that wrote it"
        )
