"""Environments of ended jobs: nothing of them is left in the coordinator's database, its log and its copies."""

from __future__ import annotations

from pathlib import Path

import pytest
from msgspec.structs import replace

from seamarkd.coordinator.model.effects import DeleteJob, Persist
from seamarkd.coordinator.model.jobs.record import JobRecord
from seamarkd.coordinator.storage import sqlite
from seamarkd.coordinator.storage.sqlite import Database
from seamarkd.errors import DatabaseFileError
from support.stored_records import incident, record

SECRET = "hunter2-" * 1_000
"""Longer than a page of SQLite's."""


def job(state: str, name: str = "job") -> JobRecord:
    made = record(state)
    return replace(made, spec=replace(made.spec, name=name, env={"TOKEN": f"{name}:{SECRET}"}), result="how it ended")


def files_with(directory: Path, text: str) -> set[str]:
    return {path.name for path in directory.iterdir() if text.encode() in path.read_bytes()}


@pytest.mark.parametrize("end", [Persist(job("SUCCEEDED"), ()), DeleteJob("job")], ids=["ended", "forgotten"])
def test_the_end_of_a_job_removes_its_environment_from_every_file(tmp_path: Path, end: Persist | DeleteJob) -> None:
    with Database(tmp_path / "m.db") as database:
        for number in range(3):
            database.commit([Persist(job("RUNNING"), (incident(number),)), Persist(job("RUNNING", "another"), ())])
            database.back_up()
        assert files_with(tmp_path, "job:hunter2") >= {"m.db.backup-1", "m.db.backup-2"}
        database.commit([end])
        assert files_with(tmp_path, "job:hunter2") == {"m.db.backup-1", "m.db.backup-2"}
        assert database.backups_have_old_environment
        database.back_up()
        assert files_with(tmp_path, "job:hunter2") == set()
        assert not database.backups_have_old_environment
        assert {"m.db.backup-1", "m.db.backup-2"} <= files_with(tmp_path, "another:hunter2"), "it runs, and may restart"
        assert database.job("another") == job("RUNNING", "another")


def test_an_ended_job_keeps_all_but_its_environment(tmp_path: Path) -> None:
    with Database(tmp_path / "m.db") as database:
        database.commit([Persist(job("RUNNING"), (incident(1),))])
        database.commit([Persist(job("FAILED"), (incident(2),))])
        ended = job("FAILED")
        assert database.jobs() == [replace(ended, spec=replace(ended.spec, env={}))]
        assert [incident.number for incident in database.incidents("job")] == [1, 2]


def test_backups_are_cleaned_when_the_coordinator_ends_or_starts_again(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    path = tmp_path / "m.db"
    with Database(path) as database:
        database.commit([Persist(job("RUNNING"), ())])
        database.back_up()
        database.commit([Persist(job("ABORTED"), ())])
    assert files_with(tmp_path, "job:hunter2") == set()

    with Database(path) as database:
        database.commit([Persist(job("RUNNING"), (), fresh=True)])
        database.back_up()
        database.commit([Persist(job("FAILED"), ())])
        with monkeypatch.context() as full:
            full.setattr(sqlite, "FREE_BYTES", 1 << 60)
            with pytest.raises(DatabaseFileError):
                database.back_up()
            database.close()
    assert files_with(tmp_path, "job:hunter2") == {"m.db.backup-1"}
    with Database(path) as database:
        assert database.backups_have_old_environment
        database.back_up()
        assert files_with(tmp_path, "job:hunter2") == set()
