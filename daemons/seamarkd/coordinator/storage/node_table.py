"""The table of nodes in the coordinator's database.

It is made when the first record is written, and does not count as a new version of the file: release 0.1.0 opens the
file, and ignores the table. What the table says is old if a coordinator of that release has used the file since.
"""

from __future__ import annotations

import sqlite3
from collections.abc import Mapping

import msgspec

from seamarkd.common.json_records import from_json, to_json
from seamarkd.coordinator.model.node_states import NodeRecord

_CREATE = "CREATE TABLE IF NOT EXISTS nodes (name TEXT PRIMARY KEY, record BLOB NOT NULL) STRICT"


def write_nodes(connection: sqlite3.Connection, records: Mapping[str, NodeRecord | None]) -> None:
    """Writes these records in one transaction, and deletes those that are None.

    Raises:
        sqlite3.Error: nothing was written.
    """
    connection.execute("BEGIN IMMEDIATE")
    try:
        connection.execute(_CREATE)
        for name, record in records.items():
            if record is None:
                connection.execute("DELETE FROM nodes WHERE name = ?", (name,))
            else:
                connection.execute("INSERT OR REPLACE INTO nodes VALUES (?, ?)", (name, to_json(record)))
        connection.execute("COMMIT")
    except BaseException:
        # After an error such as a full disk, SQLite may have rolled back already.
        if connection.in_transaction:
            connection.execute("ROLLBACK")
        raise


def read_nodes(connection: sqlite3.Connection) -> dict[str, NodeRecord]:
    """The records by node. Those that a newer release wrote in another form are left out."""
    found: dict[str, NodeRecord] = {}
    if _exists(connection):
        for name, record in connection.execute("SELECT name, record FROM nodes"):
            try:
                found[name] = from_json(record, NodeRecord)
            except msgspec.DecodeError:
                continue
    return found


def clear_nodes(connection: sqlite3.Connection) -> None:
    """Deletes all records."""
    if _exists(connection):
        connection.execute("DELETE FROM nodes")


def _exists(connection: sqlite3.Connection) -> bool:
    (count,) = connection.execute("SELECT count(*) FROM sqlite_master WHERE name = 'nodes'").fetchone()
    return bool(count)
