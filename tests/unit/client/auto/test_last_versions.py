"""Which changes of a file show another writer."""

import contextlib
import os
import sqlite3

import pytest

from seamark._auto.files.writers.databases import watched_connection
from seamark._auto.files.writers.last_versions import LastVersions
from seamark._auto.record.events import RunRecord

SECOND = 10**9


def job_in(tmp_path):
    record = RunRecord({".": str(tmp_path)})
    record.places.append(str(tmp_path))
    return LastVersions(record, [])


@pytest.mark.parametrize(
    ("content", "shift", "has_other_writer"),
    [("1 2", 0, False), ("1", -SECOND, False), ("1 2", SECOND, False), ("1 2 9", SECOND, True)],
    ids=["unchanged", "restored from a checkpoint", "copied", "extended"],
)
def test_only_a_later_content_is_another_writers(tmp_path, content, shift, has_other_writer):
    path = tmp_path / "history"
    with job_in(tmp_path).writing(str(path)):
        path.write_text("1 2")
    changed_at = path.stat().st_mtime_ns + shift
    path.write_text(content)
    os.utime(path, ns=(changed_at, changed_at))
    versions = job_in(tmp_path)
    versions.check_earlier({str(path): False})
    assert versions.has_other_writer(str(path)) == has_other_writer


def test_a_write_that_a_kill_has_cut_off_is_the_runs(tmp_path):
    path = tmp_path / "history"
    job_in(tmp_path).before_write(str(path))
    path.write_text("1")
    versions = job_in(tmp_path)
    versions.check_earlier({str(path): False})
    assert not versions.has_other_writer(str(path))


@pytest.mark.parametrize("journal", ["delete", "wal"])
def test_each_way_to_write_through_a_connection_is_the_runs(tmp_path, journal):
    path = str(tmp_path / "a.db")
    versions = job_in(tmp_path)
    versions.add_database(path)
    with contextlib.closing(sqlite3.connect(path, factory=watched_connection(path, versions))) as database:
        database.execute(f"pragma journal_mode={journal}")
        database.executescript("create table t (n)")
        database.execute("select 1").execute("insert into t values (1)")
        database.commit()
        with database:
            database.cursor().executemany("insert into t values (?)", [(2,), (3,)])
        assert database.execute("select sum(n) from t").fetchone() == (6,)
    later = job_in(tmp_path)
    later.check_earlier({path: True})
    assert not versions.has_other_writer(path)
    assert not later.has_other_writer(path)
