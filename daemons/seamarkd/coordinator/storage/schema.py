"""The tables of the coordinator's SQLite database, by version.

When a file of an older version is opened, it is migrated in one transaction. A file of a newer version is not changed.
"""

from __future__ import annotations

import sqlite3

_VERSION_1 = """
CREATE TABLE starts (epoch INTEGER PRIMARY KEY) STRICT;
CREATE TABLE jobs (name TEXT PRIMARY KEY, record BLOB NOT NULL) STRICT;
CREATE TABLE incidents (
    job TEXT NOT NULL, number INTEGER NOT NULL, record BLOB NOT NULL, PRIMARY KEY (job, number)
) STRICT, WITHOUT ROWID;
"""
_VERSION_2 = """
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
"""
LATER_TABLES = {
    table: f"CREATE TABLE IF NOT EXISTS {table} (name TEXT PRIMARY KEY, record BLOB NOT NULL) STRICT"
    for table in ("nodes", "time_accounts")
}
"""Tables that are created with their first record. They don't count as a new version of the file, so release 0.1.0
opens it, and ignores them."""
CLEAN_END = 0
"""Marker in the table ``starts``: the coordinator shut down after its last change, so no job has started since."""
_STEPS = (_VERSION_1, _VERSION_2)
SCHEMA_VERSION = len(_STEPS)
TABLES = [text.strip().encode() for text in "".join(_STEPS).split(";") if text.strip().startswith("CREATE TABLE")]
"""The statements that create the tables. SQLite keeps them in the file as they are."""


def migrate(connection: sqlite3.Connection) -> int:
    """Creates the tables, or migrates those of an older version.

    Returns:
        The version that the file had. If it is higher than ``SCHEMA_VERSION``, nothing was changed.

    Raises:
        sqlite3.Error: the file can't be written, and was not changed.
    """
    (version,) = connection.execute("PRAGMA user_version").fetchone()
    if version < SCHEMA_VERSION:
        steps = "".join(_STEPS[version:])
        try:
            connection.executescript(f"BEGIN IMMEDIATE;{steps}PRAGMA user_version = {SCHEMA_VERSION};COMMIT;")
        except BaseException:
            if connection.in_transaction:
                connection.execute("ROLLBACK")
            raise
    return int(version)
