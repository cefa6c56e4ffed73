"""Environments of ended jobs: nothing of them is left in the coordinator's database, its log and its copies."""

from __future__ import annotations

import sqlite3
from contextlib import closing
from pathlib import Path

import pytest
from msgspec.structs import replace

from seamarkd.common.json_records import to_json
from seamarkd.coordinator.model.effects import DeleteJob, Persist
from seamarkd.coordinator.model.jobs.record import JobRecord
from seamarkd.coordinator.storage import environment_cleanup, sqlite
from seamarkd.coordinator.storage.schema import SCHEMA_VERSION, migrate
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


def of_an_older_release(path: Path, *records: JobRecord) -> None:
    """A database as release 0.1.0 (b77808f) leaves it: with environments, and deleted text in free pages."""
    with closing(sqlite3.connect(path, isolation_level=None)) as connection:
        run = connection.execute
        run("PRAGMA secure_delete = OFF")
        run("PRAGMA journal_mode = WAL")
        migrate(connection)
        run("INSERT OR REPLACE INTO starts SELECT coalesce(max(epoch), 0) + 1 FROM starts")
        for job_record in records:
            for _ in range(3):
                run("INSERT OR REPLACE INTO jobs VALUES (?, ?)", (job_record.spec.name, to_json(job_record)))
        run("INSERT INTO jobs VALUES ('gone', ?)", (to_json(job("FAILED", "gone")),))
        run("DELETE FROM jobs WHERE name = 'gone'")


def test_a_database_of_an_older_release_is_cleaned_at_its_opening(tmp_path: Path) -> None:
    path = tmp_path / "m.db"
    of_an_older_release(path, job("SUCCEEDED"), job("RUNNING", "living"))
    path.with_name("m.db.backup-1").write_bytes(path.read_bytes())
    assert files_with(tmp_path, "gone:hunter2") == {"m.db", "m.db.backup-1"}
    with Database(path) as database:
        assert files_with(tmp_path, "job:hunter2") == {"m.db.backup-1"}
        database.back_up()
        for name in ("job", "gone"):
            assert files_with(tmp_path, f"{name}:hunter2") == set()
        assert database.job("living") == job("RUNNING", "living")
        database.commit([Persist(job("SUCCEEDED", "living"), ())])
    assert files_with(tmp_path, "hunter2") == set()

    # The older release again: it can read the file, and leaves such text in it as before.
    with closing(sqlite3.connect(path)) as connection:
        assert connection.execute("PRAGMA user_version").fetchone() == (SCHEMA_VERSION,) == (2,)
    of_an_older_release(path, job("FAILED", "later"))
    assert files_with(tmp_path, "gone:hunter2") == {"m.db"}
    with Database(path):
        assert files_with(tmp_path, "hunter2") == set()


def test_a_database_that_can_t_be_cleaned_now_is_cleaned_later(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    path = tmp_path / "m.db"
    of_an_older_release(path, job("SUCCEEDED"))
    with closing(sqlite3.connect(path, isolation_level=None)) as connection:
        connection.execute("PRAGMA query_only = ON")
        assert not environment_cleanup.clean(connection, path)
    assert "may still have environments of jobs that have ended" in caplog.text
    with Database(path):
        assert files_with(tmp_path, "hunter2") == set()
