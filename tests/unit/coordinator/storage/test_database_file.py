"""The coordinator changes no foreign file that has the name of one of its own, and notices a lost database."""

from __future__ import annotations

import hashlib
import sqlite3
from collections.abc import Iterator
from pathlib import Path

import pytest

from seamarkd.coordinator.model.effects import DeleteJob
from seamarkd.coordinator.storage import backups
from seamarkd.coordinator.storage.database_file import FileKind, file_kind
from seamarkd.coordinator.storage.schema import TABLES
from seamarkd.coordinator.storage.sqlite import BALLAST_BYTES, Database
from seamarkd.errors import DatabaseFileError, StateError


def sums(directory: Path) -> dict[str, str]:
    return {path.name: hashlib.sha256(path.read_bytes()).hexdigest() for path in directory.iterdir()}


@pytest.fixture(params=["DELETE", "WAL"])
def theirs(tmp_path: Path, request: pytest.FixtureRequest) -> Iterator[Path]:
    """Another program's database, which has it open."""
    path = tmp_path / "m.db"
    connection = sqlite3.connect(path)
    connection.execute(f"PRAGMA journal_mode = {request.param}")
    connection.execute("CREATE TABLE jobs (id INTEGER PRIMARY KEY, title TEXT)")
    connection.execute("INSERT INTO jobs VALUES (1, 'mine')")
    connection.commit()
    yield path
    connection.close()


@pytest.mark.parametrize("copies", [False, True])
def test_another_programs_database_is_named_and_stays_as_it_is(theirs: Path, tmp_path: Path, copies: bool) -> None:
    if copies:
        with Database(tmp_path / "other.db") as database:
            database.commit([DeleteJob("job")])
            database.back_up()
        (tmp_path / "other.db.backup-1").rename(tmp_path / "m.db.backup-1")
    before = sums(tmp_path)
    with pytest.raises(DatabaseFileError, match=r"m\.db is another program's database: move it away, or give Seamark"):
        Database(theirs)
    assert sums(tmp_path) == before


NAMES = ["m.db", "m.db.backup-1", "m.db.backup-2", "m.epoch", "m.db-wal", "m.db-journal"]


@pytest.mark.parametrize("name", NAMES)
def test_another_programs_file_is_named_and_stays_as_it_is(tmp_path: Path, name: str) -> None:
    (tmp_path / name).write_text("mine")
    before = sums(tmp_path)
    for _ in range(2):
        with pytest.raises(StateError, match=f"{tmp_path}/{name} .*give Seamark another directory"):
            Database(tmp_path / "m.db")
    assert sums(tmp_path).items() >= before.items()


def test_foreign_files_that_appear_later_under_the_names_of_backups_are_not_changed(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    with Database(tmp_path / "m.db"):
        pass
    names = ["m.db.backup-1", "m.db.damaged-1-wal", "m.epoch.tmp", "m.ballast"]
    for name in names:
        (tmp_path / name).write_text("mine")
    before = {name: sums(tmp_path)[name] for name in names}
    with Database(tmp_path / "m.db") as database:
        for _ in range(3):
            database.commit([DeleteJob("job")])
            database.back_up()
        database.trouble()
        database._delete_ballast()
    assert "m.db.backup-1 is not a copy of the database" in caplog.text
    assert [path.name for path in backups.backup_paths(tmp_path / "m.db")] == ["m.db.backup-2", "m.db.backup-3"]
    (tmp_path / "m.db").write_text("damaged")
    with Database(tmp_path / "m.db"):
        assert (tmp_path / "m.db.damaged-2").read_text() == "damaged"
    assert sums(tmp_path).items() >= before.items()


@pytest.mark.parametrize("name", ["m.db.backup-new", "m.db.restored"])
def test_a_foreign_file_in_the_way_of_a_backup_is_named_and_not_changed(tmp_path: Path, name: str) -> None:
    path = tmp_path / "m.db"
    with Database(path) as database:
        database.commit([DeleteJob("job")])
        database.back_up()
    (tmp_path / name).write_text("mine")
    with pytest.raises(DatabaseFileError, match=f"{name} is not Seamark's: move it away"):
        if name == "m.db.restored":
            path.unlink()
        with Database(path) as database:
            database.commit([DeleteJob("job")])
            database.back_up()
    assert (tmp_path / name).read_text() == "mine"


@pytest.mark.parametrize("left", [b"", bytes(100_000), b"SQLite format 3\0" + TABLES[0]])
def test_an_interrupted_backup_is_replaced_by_the_next_one(tmp_path: Path, left: bytes) -> None:
    with Database(tmp_path / "m.db") as database:
        (tmp_path / "m.db.backup-new").write_bytes(left)
        database.commit([DeleteJob("job")])
        database.back_up()
    assert not (tmp_path / "m.db.backup-new").exists()
    assert backups.newest_intact(tmp_path / "m.db") == tmp_path / "m.db.backup-1"


def test_the_file_that_reserves_disk_space_is_created_and_can_be_deleted(tmp_path: Path) -> None:
    with Database(tmp_path / "m.db") as database:
        database.trouble()
        assert (tmp_path / "m.ballast").stat().st_size == BALLAST_BYTES
        database._delete_ballast()
        assert not (tmp_path / "m.ballast").exists()


@pytest.mark.parametrize("empty", [False, True], ids=["missing", "empty"])
def test_a_lost_database_is_replaced_by_an_empty_one_only_if_the_user_asks(tmp_path: Path, empty: bool) -> None:
    path = tmp_path / "m.db"
    with Database(path) as database:
        epoch = database.epoch
    path.unlink()
    if empty:
        path.touch()
    for _ in range(2):
        with pytest.raises(DatabaseFileError, match=f"to start without its jobs, .*echo empty > {path}"):
            Database(path)
    path.write_text("empty\n")
    with Database(path) as database:
        assert (database.jobs(), database.epoch) == ([], epoch + 1)


def test_a_database_is_recognised_while_its_tables_are_only_in_its_log(tmp_path: Path) -> None:
    path = tmp_path / "m.db"
    assert file_kind(path) is FileKind.MISSING
    with Database(path):
        assert TABLES[0] not in path.read_bytes()
        assert file_kind(path) is FileKind.SEAMARK
    assert file_kind(path) is FileKind.SEAMARK
    sqlite3.connect(tmp_path / "empty.db").execute("VACUUM").connection.close()
    assert file_kind(tmp_path / "empty.db") is FileKind.EMPTY


def test_a_standalone_job_needs_no_database_of_an_earlier_one(tmp_path: Path) -> None:
    for epoch in (1, 2):
        with Database(tmp_path / "m.db", standalone=True) as database:
            assert database.epoch == epoch
        (tmp_path / "m.db").unlink()
