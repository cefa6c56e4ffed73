"""The sums of time and faults that ``seamark report`` and the web page share."""

from __future__ import annotations

from datetime import datetime

from seamark._protocol.messages import FaultCost, JobTime, Report
from seamarkd.views.accounts import Accounts, by_day, total

FIRST, SECOND = datetime(2026, 3, 1).timestamp(), datetime(2026, 3, 2).timestamp()
TIMES = [
    JobTime("a", "ada", "1", FIRST, productive=70.0, recovering=5.0),
    JobTime("b", "ada", "2", FIRST, productive=20.0),
    JobTime("a", "ada", "1", SECOND, waiting=3.0),
]


def test_the_days_add_up_to_the_total() -> None:
    accounts = Accounts(FIRST, times=TIMES)
    days = by_day(accounts)
    assert {date: day.time for date, day in days.items()} == {"2026-03-01": 95.0, "2026-03-02": 3.0}
    assert days["2026-03-01"].seconds["productive"] == 90.0
    assert total(accounts).time == 98.0


def test_all_pages_of_an_answer_are_joined() -> None:
    fault = FaultCost("a", "ada", "1", SECOND, "SIGKILL")
    pages = {"": Report(1, FIRST, TIMES[:2], [], "b"), "b": Report(2, FIRST, TIMES[2:], [fault], "")}
    assert Accounts.from_pages(pages.__getitem__) == Accounts(FIRST, "", TIMES, [fault])
