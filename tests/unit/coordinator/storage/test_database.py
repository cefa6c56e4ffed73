"""The coordinator's SQLite file: commits survive, damage is repaired, and errors say what to do."""

from __future__ import annotations

import os
import shutil
import sqlite3
import subprocess
import sys
from contextlib import closing
from pathlib import Path

import pytest

from seamark._protocol.messages import Dataset
from seamarkd.coordinator.commit_queue import merge_changes
from seamarkd.coordinator.model.effects import DeleteJob, Persist
from seamarkd.coordinator.shards.ledger import ShardState
from seamarkd.coordinator.shards.resume import count_done, resumed_datasets
from seamarkd.coordinator.storage import backups, sqlite
from seamarkd.coordinator.storage.reader import open_read_only
from seamarkd.coordinator.storage.schema import SCHEMA_VERSION
from seamarkd.coordinator.storage.sqlite import Database
from seamarkd.errors import DatabaseFileError
from support.checkout import ROOT
from support.stored_records import DATASET, incident, record, row, rows

RELEASED = ROOT / "tests" / "released" / "0.1.0"


def test_the_latest_record_and_all_incidents_survive_a_restart(tmp_path: Path) -> None:
    with Database(tmp_path / "m.db") as database:
        database.commit([Persist(record(), (incident(1),)), Persist(record(), (incident(2),))])
        database.commit([Persist(record("SUCCEEDED"), (incident(2),))])
    with Database(tmp_path / "m.db") as database:
        assert database.jobs() == [record("SUCCEEDED")]
        assert [incident.number for incident in database.incidents("job")] == [1, 2]
    with open_read_only(tmp_path / "m.db") as reader:
        assert reader.job("job") == record("SUCCEEDED")


def test_a_file_that_is_no_database_is_named_and_left_alone(tmp_path: Path) -> None:
    path = tmp_path / "m.db"
    path.write_text("these are not the bytes of a database, far from it" * 50)
    with pytest.raises(DatabaseFileError, match=r"m.db is not a usable database.*no intact copy"):
        Database(path)
    assert path.read_text().startswith("these are")


def test_a_second_daemon_on_the_same_database_is_refused(tmp_path: Path) -> None:
    with Database(tmp_path / "m.db") as database:
        database.commit([Persist(record(), ())])
        with pytest.raises(DatabaseFileError, match="another coordinator"):
            Database(tmp_path / "m.db")


def test_a_database_of_another_version_is_refused(tmp_path: Path) -> None:
    connection = sqlite3.connect(tmp_path / "m.db")
    connection.execute("PRAGMA user_version = 99")
    connection.close()
    with pytest.raises(DatabaseFileError, match="version 99"):
        Database(tmp_path / "m.db")


def test_an_unreadable_job_is_an_error_but_an_unreadable_incident_is_skipped(tmp_path: Path) -> None:
    with Database(tmp_path / "m.db") as database:
        database.commit([Persist(record(), (incident(1), incident(2)))])

    def rewrite(statement: str) -> None:
        with closing(sqlite3.connect(tmp_path / "m.db")) as connection, connection:
            connection.execute(statement)

    changed = "UPDATE jobs SET record = CAST(replace(CAST(record AS TEXT), '{}', '{}') AS BLOB)"
    rewrite(changed.format('{"spec":{', '{"later":[1],"spec":{"later":{},'))
    rewrite("UPDATE incidents SET record = x'7b7d' WHERE number = 1")
    with Database(tmp_path / "m.db") as database:
        assert database.jobs() == [record()], "unknown fields are ignored"
        assert [incident.number for incident in database.incidents("job")] == [2]
    rewrite(changed.format('"RUNNING"', '"PAUSED"'))
    with pytest.raises(DatabaseFileError, match=r"job job .*'PAUSED'.* start the"):
        Database(tmp_path / "m.db")


def test_a_disk_that_fills_up_is_named_with_what_to_do(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    with Database(tmp_path / "m.db") as database:
        assert database.trouble() == ""
        monkeypatch.setattr(sqlite, "FREE_BYTES", 1 << 60)
        assert f"the disk of {tmp_path}" in database.trouble()
        assert "free some space" in database.trouble()


def test_merged_changes_of_a_job_store_the_same_as_the_single_ones(tmp_path: Path) -> None:
    changes = [
        Persist(record("PENDING"), (), fresh=True),
        Persist(record("STARTING"), (incident(1),)),
        Persist(record("RUNNING"), (incident(1), incident(2))),
    ]
    (merged,), _ = merge_changes(changes)
    assert merged == Persist(record("RUNNING"), (incident(1), incident(2)), fresh=True)
    assert merge_changes([*changes, DeleteJob("job")]) == ([DeleteJob("job")], [])
    assert merge_changes([DeleteJob("job"), changes[0]]) == ([changes[0]], [])
    with Database(tmp_path / "together.db") as together, Database(tmp_path / "apart.db") as apart:
        together.commit(*merge_changes(changes))
        apart.commit(changes)
        assert together.jobs() == apart.jobs()
        assert together.incidents("job") == apart.incidents("job")


# --- shards ------------------------------------------------------------------------------------------------


def test_a_file_of_version_1_is_brought_up_to_date(tmp_path: Path) -> None:
    connection = sqlite3.connect(tmp_path / "m.db")
    connection.executescript(
        "CREATE TABLE starts (epoch INTEGER PRIMARY KEY) STRICT; INSERT INTO starts VALUES (41);"
        "CREATE TABLE jobs (name TEXT PRIMARY KEY, record BLOB NOT NULL) STRICT;"
        "CREATE TABLE incidents (job TEXT NOT NULL, number INTEGER NOT NULL, record BLOB NOT NULL,"
        " PRIMARY KEY (job, number)) STRICT, WITHOUT ROWID; PRAGMA user_version = 1;"
    )
    connection.close()
    with open_read_only(tmp_path / "m.db") as reader:
        assert reader.datasets("job") == []
    with Database(tmp_path / "m.db") as database:
        assert database.epoch == 42
        database.commit([], [DATASET])
        assert database.datasets("job") == [(7, Dataset("d", 100, 10))]
    with sqlite3.connect(tmp_path / "m.db") as connection:
        assert connection.execute("PRAGMA user_version").fetchone() == (SCHEMA_VERSION,)


# --- damage ------------------------------------------------------------------------------------------------


def written(path: Path) -> int:
    """Writes a database with a backup and a later commit. Returns its epoch."""
    with Database(path) as database:
        database.commit([Persist(record(), ())], [DATASET, *(rows(row(n, ShardState.DONE, n + 1)) for n in range(10))])
        database.back_up()
        database.commit([Persist(record("RESTARTING"), ())])
        return database.epoch


@pytest.mark.parametrize("damage", ["truncated", "torn", "gone", "overwritten"])
def test_a_damaged_database_is_moved_aside_and_replaced_by_its_backup(
    tmp_path: Path, damage: str, caplog: pytest.LogCaptureFixture
) -> None:
    path = tmp_path / "m.db"
    epoch = written(path)
    data = path.read_bytes()
    match damage:
        case "truncated":
            path.write_bytes(data[: len(data) // 2])
        case "torn":
            path.write_bytes(data[:4096] + bytes(len(data) - 4096))
        case "gone":
            path.unlink()
        case "overwritten":
            path.write_bytes(b"a log that was sent to the wrong place\n" * 1000)
    damaged = path.read_bytes() if path.exists() else None
    with Database(path) as database:
        assert database.jobs() == [record()]
        assert len(database.page(7, 0, 100)) == 10
        # Ids contain the epoch, so it has to rise although the backup has an older one.
        assert database.epoch == epoch + 1
    assert "later changes are lost" in caplog.text
    aside = tmp_path / "m.db.damaged-1"
    assert (aside.read_bytes() if aside.exists() else None) == damaged


def test_a_damaged_backup_is_never_restored(tmp_path: Path) -> None:
    path = tmp_path / "m.db"
    written(path)
    (newest, *_) = backups.backup_paths(path)
    with Database(path) as database:
        database.commit([Persist(record("STOPPING"), ())])
        database.back_up()
    newest.write_bytes(newest.read_bytes()[:5000])
    path.write_bytes(b"no database" * 100)
    with Database(path) as database:
        assert database.jobs() == [record()]
    for copy in backups.backup_paths(path):
        copy.write_bytes(b"none either")
    path.write_bytes(b"no database" * 100)
    with pytest.raises(DatabaseFileError, match="no intact copy"):
        Database(path)
    assert path.read_bytes() == b"no database" * 100


def test_no_backup_uses_the_disk_space_that_running_jobs_need(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    path = tmp_path / "m.db"
    written(path)
    before = {copy: copy.read_bytes() for copy in backups.backup_paths(path) if copy.exists()}
    with Database(path) as database:
        database.commit([Persist(record("STOPPING"), ())])
        monkeypatch.setattr(sqlite, "FREE_BYTES", 1 << 60)
        with pytest.raises(DatabaseFileError, match="no copy of .* was made: the disk has no room for another"):
            database.back_up()
    assert {copy: copy.read_bytes() for copy in backups.backup_paths(path) if copy.exists()} == before


def test_a_backup_that_cannot_be_restored_is_an_error_and_is_restored_at_a_later_start(tmp_path: Path) -> None:
    path = tmp_path / "m.db"
    written(path)
    path.write_bytes(b"no database" * 100)
    (tmp_path / "m.db.restored").mkdir()
    for _ in range(2):
        with pytest.raises(DatabaseFileError, match="m.db is .*, and no copy could replace it: .*Is a directory"):
            Database(path)
    (tmp_path / "m.db.restored").rmdir()
    with Database(path) as database:
        assert database.jobs() == [record()]


def test_a_torn_end_of_the_log_loses_only_the_last_commit(tmp_path: Path) -> None:
    path, image = tmp_path / "m.db", tmp_path / "image.db"
    with Database(path) as database:
        database.commit([Persist(record(), ())])
        whole = path.with_name("m.db-wal").read_bytes()
        database.commit([Persist(record("RESTARTING"), ())])
        log = path.with_name("m.db-wal").read_bytes()
        assert len(log) > len(whole)
        image.write_bytes(path.read_bytes())
        image.with_name("image.db-wal").write_bytes(log[:-10])
    with Database(image) as database:
        assert database.jobs() == [record()]


@pytest.mark.parametrize(
    ("pragma", "says"),
    [
        ("query_only = ON", "readonly database: make it and its directory writable"),
        ("max_page_count = 1", "disk is full: the disk is full, free some space"),
    ],
)
def test_a_commit_that_sqlite_refuses_says_what_to_do_and_can_be_repeated(
    tmp_path: Path, pragma: str, says: str
) -> None:
    """Refused by SQLite itself, in the middle of the transaction and of one that it has rolled back already."""
    many = [incident(number) for number in range(200)]
    with Database(tmp_path / "m.db") as database:
        database.commit([Persist(record(), ())])
        database._connection.execute(f"PRAGMA {pragma}")
        for _ in range(2):
            with pytest.raises(DatabaseFileError, match=says):
                database.commit([Persist(record("SUCCEEDED"), tuple(many))])
            assert database.jobs() == [record()]
        database._connection.execute("PRAGMA query_only = OFF")
        database._connection.execute("PRAGMA max_page_count = 1000000")
        database.commit([Persist(record("SUCCEEDED"), tuple(many))])
        assert (database.jobs(), database.incidents("job")) == ([record("SUCCEEDED")], many)


def test_a_path_that_can_t_be_opened_is_named_with_what_to_do(tmp_path: Path) -> None:
    with pytest.raises(DatabaseFileError, match=f"{tmp_path}: .*: look at the directory's permissions"):
        Database(tmp_path)


NO_NAMESPACE = 77
READ_ONLY = f"""
import resource, subprocess, sys
from pathlib import Path
from seamarkd.coordinator.model.effects import DeleteJob
from seamarkd.coordinator.storage.sqlite import Database
from seamarkd.errors import StateError

path = Path(sys.argv[1])
database = Database(path)
database.trouble()
place = str(path.parent)
for how in (["--bind", place, place], ["-o", "remount,bind,ro", place]):
    if subprocess.run(["mount", *how]).returncode:
        sys.exit({NO_NAMESPACE})
_, most = resource.getrlimit(resource.RLIMIT_FSIZE)
resource.setrlimit(resource.RLIMIT_FSIZE, (0, most))
for action in (lambda: database.commit([DeleteJob("job")]), database.close, lambda: Database(path)):
    try:
        action()
    except StateError as error:
        print(error)
"""


def test_a_read_only_file_system_is_named_with_what_to_do(tmp_path: Path) -> None:
    """In use, where the ballast can't be removed either, and at a start.

    A read-only mount over the directory, in a mount namespace of the test's own, and no room in files that are open
    already: chmod refuses root nothing.
    """
    written(tmp_path / "m.db")
    user = [] if os.geteuid() == 0 else ["--map-root-user"]
    command = ["unshare", "--mount", *user, sys.executable, "-c", READ_ONLY, str(tmp_path / "m.db")]
    done = subprocess.run(command, capture_output=True, text=True, timeout=60, check=False)
    if done.returncode == NO_NAMESPACE or "unshare failed" in done.stderr:
        pytest.skip(f"this host allows no mount namespace: {done.stderr}")
    assert done.returncode == 0, done.stderr
    assert done.stdout.count(f"the file system of {tmp_path} is read-only: look at the kernel's log") == 2
    with Database(tmp_path / "m.db") as database:
        assert database.jobs() == [record("RESTARTING")]


def test_networked_file_systems_are_refused(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(
        sqlite, "NETWORKED", frozenset(mount.fstype for mount in sqlite.psutil.disk_partitions(all=True))
    )
    with pytest.raises(DatabaseFileError, match="put the state directory on a local disk"):
        Database(tmp_path / "m.db")


def test_a_run_resumes_the_shards_that_release_0_1_0_has_stored(tmp_path: Path) -> None:
    shutil.copy(RELEASED / "coordinator.db", tmp_path)
    with Database(tmp_path / "coordinator.db") as database:
        half, done = database.previous_run("half"), database.previous_run("done")
    assert half is not None
    assert done is not None
    (kept,) = resumed_datasets(half, "", independent=True)
    assert (count_done(kept), kept.spec.total) == (4, 10)
    assert resumed_datasets(done, "", independent=True) == []
