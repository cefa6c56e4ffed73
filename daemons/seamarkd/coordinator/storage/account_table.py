"""The accounts in the coordinator's database: for one year, and at most ``MOST_RECORDS`` records.

As the table of nodes, this one is made with its first record, and does not count as a new version of the file: older
releases open the file, and leave the table as it is.

A ``ReportRequest`` is answered from it a page at a time.
"""

from __future__ import annotations

import sqlite3
from collections.abc import Mapping
from typing import Protocol

import msgspec

from seamark.protocol.messages import FaultCost, JobTime, Report, ReportRequest
from seamarkd.common.json_records import from_json
from seamarkd.coordinator.model.accounting import midnight, next_midnight

YEAR = 366 * 86_400
MOST_RECORDS = 50_000
"""The oldest are deleted first. All together need about 20 MB."""
TIDY_INTERVAL = 3_600.0
"""Seconds between two looks for old records, which have to count all."""
DELETED_AT_ONCE = 100
"""Old records that a change deletes. A clock that is wrong for a minute must not delete the accounts of a year."""
CREATE = "CREATE TABLE IF NOT EXISTS time_accounts (name TEXT PRIMARY KEY, record BLOB NOT NULL) STRICT"
DELETE_OLD = (
    "DELETE FROM time_accounts WHERE name IN (SELECT name FROM time_accounts WHERE name < ? ORDER BY name LIMIT ?)",
    "DELETE FROM time_accounts WHERE name < 'a' AND name <= "
    "(SELECT name FROM time_accounts WHERE name < 'a' ORDER BY name DESC LIMIT 1 OFFSET ?)",
)
"""Statements for both databases. Only the running accounts have a name that begins with a letter."""


def deletions(unix: float) -> list[tuple[str, tuple[str | int, ...]]]:
    """The statements that keep the table within its limits, with their parameters."""
    return [
        (DELETE_OLD[0], (f"{max(0, int(unix) - YEAR):012d}", DELETED_AT_ONCE)),
        (DELETE_OLD[1], (MOST_RECORDS,)),
    ]


def has_accounts(connection: sqlite3.Connection) -> bool:
    """Whether the file has the table."""
    (count,) = connection.execute("SELECT count(*) FROM sqlite_master WHERE name = 'time_accounts'").fetchone()
    return bool(count)


def write_accounts(
    connection: sqlite3.Connection, records: Mapping[str, bytes | None], unix: float, *, tidy: bool = True
) -> None:
    """Writes these records in one transaction, and deletes those that are None; with ``tidy`` also the oldest.

    Raises:
        sqlite3.Error: nothing was written.
    """
    connection.execute("BEGIN IMMEDIATE")
    try:
        connection.execute(CREATE)
        for name, record in records.items():
            if record is None:
                connection.execute("DELETE FROM time_accounts WHERE name = ?", (name,))
            else:
                connection.execute("INSERT OR REPLACE INTO time_accounts VALUES (?, ?)", (name, record))
        for statement, parameters in deletions(unix) if tidy else ():
            connection.execute(statement, parameters)
        connection.execute("COMMIT")
    except BaseException:
        # After an error such as a full disk, SQLite may have rolled back already.
        if connection.in_transaction:
            connection.execute("ROLLBACK")
        raise


RECORDS = 500
"""Records in one answer. The next one has the others."""


class Accounts(Protocol):
    """A database with accounts."""

    def accounts(self, after: str, before: str, limit: int) -> list[tuple[str, bytes]]:
        """The records between these two names, in their order."""


def page(request: ReportRequest, database: Accounts, unix: float) -> Report:
    """The next part of the accounts at this Unix time.

    Records of a newer release are left out, and those that a wrong clock has dated later than tomorrow.
    """
    since = midnight(request.since)
    end = next_midnight(next_midnight(midnight(unix)))
    found = database.accounts(request.after or f"{int(since):012d}", f"{int(end):012d}", RECORDS)
    times, faults = [], []
    for name, record in found:
        try:
            if name[12:15] == "/t/":
                times.append(from_json(record, JobTime))
            else:
                faults.append(from_json(record, FaultCost))
        except msgspec.DecodeError:
            continue
    return Report(request.request, since, times, faults, found[-1][0] if len(found) == RECORDS else "")
