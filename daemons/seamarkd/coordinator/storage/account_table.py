"""The accounts in the coordinator's database: for one year, and at most ``MOST_RECORDS`` records.

A ``ReportRequest`` is answered from it a page at a time.
"""

from __future__ import annotations

import msgspec

from seamark._protocol.messages import FaultCost, JobTime, Report, ReportRequest
from seamarkd.common.json_records import from_json
from seamarkd.coordinator.model.training.accounting import midnight, next_midnight
from seamarkd.coordinator.storage.changes import Change, Sql
from seamarkd.coordinator.storage.reader import DatabaseReader

YEAR = 366 * 86_400
MOST_RECORDS = 50_000
"""Maximum number of account records, about 20 MB in total. The oldest are deleted first."""
TIDY_INTERVAL = 3_600.0
"""Seconds between two cleanups of old records. Each cleanup has to count all records."""
DELETED_AT_ONCE = 100
"""Maximum number of expired records deleted per cleanup, so that a briefly wrong clock can't erase a year's data."""
RECORDS = 500
"""Maximum number of records per page of a report."""


def delete_oldest(unix: float) -> list[Change]:
    """The changes that keep the table within its limits at this Unix time."""
    too_old = "name IN (SELECT name FROM time_accounts WHERE name < ? ORDER BY name LIMIT ?)"
    # The name of a closed account begins with its time. Only those of running jobs begin with a letter, and they stay.
    too_many = "name <= (SELECT name FROM time_accounts WHERE name < 'a' ORDER BY name DESC LIMIT 1 OFFSET ?)"
    return [
        Sql(f"DELETE FROM time_accounts WHERE {too_old}", (f"{max(0, int(unix) - YEAR):012d}", DELETED_AT_ONCE)),
        Sql(f"DELETE FROM time_accounts WHERE {too_many}", (MOST_RECORDS,)),
    ]


def page(request: ReportRequest, database: DatabaseReader, unix: float) -> Report:
    """Returns the next page of accounts for a report. ``unix`` is the current Unix time.

    Records that can't be read are left out, and those that a wrong clock has dated later than tomorrow.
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
    following, planned = found[-1][0] if len(found) == RECORDS else "", [one for one in faults if one.is_planned]
    return Report(request.request, since, times, [one for one in faults if not one.is_planned], following, planned)
