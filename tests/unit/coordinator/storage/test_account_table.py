"""The accounts in both databases: a year of them, within a limit."""

from __future__ import annotations

from contextlib import closing
from pathlib import Path

import pytest

from seamark._protocol.messages import FaultCost, JobTime, ReportRequest
from seamarkd.common.json_records import to_json
from seamarkd.coordinator.model.training.accounting import midnight
from seamarkd.coordinator.model.training.accounts import OPEN
from seamarkd.coordinator.storage import account_table
from seamarkd.coordinator.storage.account_table import YEAR, page
from seamarkd.coordinator.storage.sqlite import Database
from support.coordinator_stores import OpenStore, lead

NOW = 1_790_000_000
DAY = 86_400
ALL = ("", "~", 100)


def key(at: float, kind: str = "t") -> str:
    return f"{int(at):012d}/{kind}/run/0"


def test_accounts_survive_a_restart_until_they_are_replaced_or_deleted(open_store: OpenStore) -> None:
    with open_store() as store:
        assert store.accounts(*ALL) == []
        store.save_accounts({key(NOW): b"1", key(NOW + 1): b"2", OPEN + "a\0b": b"3"}, NOW)
        store.save_accounts({key(NOW): b"4", key(NOW + 1): None, "unknown": None}, NOW)
    with open_store() as store:
        assert store.accounts(*ALL) == [(key(NOW), b"4"), (OPEN + "a\0b", b"3")]
        assert store.accounts(key(NOW), "~", 100) == [(OPEN + "a\0b", b"3")]


def test_accounts_are_deleted_after_a_year_or_when_there_are_too_many(
    open_store: OpenStore, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(account_table, "MOST_RECORDS", 3)
    with open_store() as store:
        store.save_accounts({OPEN + "job": b"", key(NOW - YEAR - 1): b"", key(NOW - YEAR + 1): b""}, NOW)
        assert [name for name, _ in store.accounts(*ALL)] == [key(NOW - YEAR + 1), OPEN + "job"]
        store.save_accounts({key(NOW + number): b"" for number in range(5)}, NOW, tidy=False)
        assert len(store.accounts(*ALL)) == 7, "others wait for the next look"
        store.save_accounts({}, NOW)
        latest = [key(NOW + number) for number in (2, 3, 4)]
        assert [name for name, _ in store.accounts(*ALL)] == [*latest, OPEN + "job"]


def test_a_report_comes_in_parts_and_begins_at_midnight(open_store: OpenStore, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(account_table, "RECORDS", 2)
    today = midnight(NOW)
    time, fault = JobTime("job", "", "run", today, 4), FaultCost("job", "", "run", NOW, "hang")
    with open_store() as store:
        records = {key(today - 5): to_json(time), key(today): to_json(time), key(NOW, "f"): to_json(fault)}
        records[key(NOW + 2 * DAY)] = to_json(time)  # a wrong clock
        store.save_accounts(records | {key(NOW + 1): b"of a newer release", OPEN + "job": b"{}"}, NOW)
        first = page(ReportRequest(1, NOW), store, NOW)
        assert (first.request, first.since, first.times, first.faults) == (1, today, [time], [fault])
        second = page(ReportRequest(2, NOW, first.following), store, NOW)
        assert (second.times, second.faults, second.following) == ([], [], "")


def test_the_accounts_move_to_postgresql(tmp_path: Path, postgres_url: str) -> None:
    from seamarkd.coordinator.storage.postgres.database import PostgresDatabase
    from seamarkd.coordinator.storage.postgres.from_sqlite import import_database

    with Database(tmp_path / "m.db") as database:
        database.save_accounts({key(NOW): b"1"}, NOW)
    import_database(tmp_path / "m.db", postgres_url)
    lead(postgres_url, 2**40)
    with closing(PostgresDatabase(postgres_url, 2**40)) as store:
        assert store.accounts(*ALL) == [(key(NOW), b"1")]


def test_accounts_alone_are_no_reason_for_another_backup(tmp_path: Path) -> None:
    with Database(tmp_path / "m.db") as database:
        database.back_up()
        before = database.newest_backup.stat().st_ino
        database.save_accounts({key(NOW): b"1"}, NOW)
        database.back_up()
        assert database.newest_backup.stat().st_ino == before
