"""Answers ``ReportRequest`` from the database, a part at a time."""

from __future__ import annotations

from typing import Protocol

import msgspec

from seamark.protocol.messages import FaultCost, JobTime, Report, ReportRequest
from seamarkd.common.json_records import from_json
from seamarkd.coordinator.model.accounting import midnight, next_midnight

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
