"""The copy of a job (``--books``) is complete, belongs to the latest run, and has no other job."""

from __future__ import annotations

import os
from pathlib import Path

import pytest
from msgspec.structs import replace

from seamark._protocol.messages import Dataset, ShardDecision, StoreAddress
from seamarkd.coordinator.model.effects import DeleteJob, Persist
from seamarkd.coordinator.model.jobs.record import JobRecord
from seamarkd.coordinator.shards.ledger import ShardRow, ShardState
from seamarkd.coordinator.shards.records import ShardChanges
from seamarkd.coordinator.storage.job_copies import (
    check,
    copy_path,
    is_newer,
    may_replace,
    previous_runs,
    record_in,
    remove_incomplete,
    store,
)
from seamarkd.coordinator.storage.reader import open_read_only
from seamarkd.coordinator.storage.sqlite import Database
from seamarkd.errors import DatabaseFileError
from support.coordinator_stores import OpenStore
from support.job_specs import job_spec


def record(name: str, submission: str, *runs: str, books: str = "/books") -> JobRecord:
    spec = job_spec(name, env={"SECRET": "x"})
    made = JobRecord(spec, "RUNNING", 0, 0, 0, 0, "", [], StoreAddress(), "", 0, [], submission)
    return replace(made, previous_runs=list(runs), books=books)


def shards(job: str, dataset: int, lease_id: int) -> ShardChanges:
    row = ShardRow(0, ShardState.DONE, lease_id, "", f"{job}/0", "n0", "digest", b"")
    decision = ShardDecision(lease_id, "d", 0, lease_id, f"{job}/0", "n0", -1, 100.0, "transient", "", 1.0, "Retry", "")
    return ShardChanges(job, {dataset: Dataset("d", 4, 1)}, {(dataset, 0): row}, {}, {lease_id: decision})


@pytest.mark.parametrize(
    ("copy", "own", "newer"),
    [
        (record("j", "b", "a"), None, True),
        (record("j", "b", "a"), record("j", "a"), True),
        (record("j", "a"), record("j", "a"), False),
        (record("j", "a"), record("j", "b", "a"), False),
        (record("j", "x"), record("j", "b", "a"), True),
    ],
)
def test_a_copy_is_newer_unless_this_coordinator_has_its_run_or_a_later_one(
    copy: JobRecord, own: JobRecord | None, newer: bool
) -> None:
    assert is_newer(copy, own) == newer


@pytest.mark.parametrize(
    ("own", "there", "may"),
    [
        (record("j", "b", "a"), None, True),
        (record("j", "b", "a"), record("j", "a"), True),
        (record("j", "b", "a"), record("j", "b", "a"), True),
        (record("j", "a"), record("j", "b", "a"), False),
        (record("j", "c", "a"), record("j", "b", "a"), False),
    ],
)
def test_a_run_replaces_only_its_own_copy_or_that_of_a_run_that_it_continues(
    own: JobRecord, there: JobRecord | None, may: bool
) -> None:
    assert may_replace(own, there) == may


def test_the_list_of_previous_runs_has_no_duplicates_and_a_limit() -> None:
    assert previous_runs(record("j", "c", "a", "b"), record("j", "d", "a"), None) == ["a", "b", "c", "d"]
    assert len(previous_runs(record("j", "x", *map(str, range(2_000))))) == 1_000


def test_a_copy_has_one_job_without_its_environment_and_another_coordinator_adopts_it(
    open_store: OpenStore, tmp_path: Path
) -> None:
    storage = tmp_path / "storage"
    storage.mkdir()
    wanted = record("job", "a", books=str(storage))
    with open_store() as database:
        database.commit([Persist(wanted, ()), Persist(record("other", "o"), ())], [shards("job", 7, 5)])
        database.commit([], [shards("other", 8, 6)])
        made = database.extract("job")
        assert made is not None
        local, found = made
        assert store(local, str(storage), found)
    copy = copy_path(storage, "job")
    assert copy.stat().st_mode & 0o777 == 0o600
    assert b"SECRET" not in copy.read_bytes()
    there = record_in(copy, "job")
    assert there is not None
    assert (there.submission, there.copied_at > 0) == ("a", True)
    with open_read_only(copy, copy=True) as reader:
        assert [job.spec.name for job in reader.jobs()] == ["job"]
    with open_store() as database:
        database.commit([DeleteJob("job"), DeleteJob("other")])
        database.commit([Persist(record("third", "t"), ())], [shards("third", 7, 9)])
        database.adopt(copy, there, 20.0)
        (dataset,) = database.shards("job").datasets
        assert dataset.done == [(0, 5)]
        assert dataset.number != 7, "another job has this number"
        assert [decision.at for decision in database.decisions("job")] == [120.0], "by the clock of this host"
        assert database.shards("third").datasets[0].done == [(0, 9)]


def test_a_copy_replaces_no_foreign_file_or_later_run_and_unfinished_files_are_removed(tmp_path: Path) -> None:
    mine, later = record("job", "b", "a", books=str(tmp_path)), record("job", "c", "b", books=str(tmp_path))
    with Database(tmp_path / "m.db") as database:
        database.commit([Persist(mine, ())])
        made = database.extract("job")
        assert made is not None
        local = made[0]
        copy_path(tmp_path, "job").write_text("notes")
        with pytest.raises(DatabaseFileError, match=r"job.db is not Seamark's: move it away"):
            store(local, str(tmp_path), mine)
        assert copy_path(tmp_path, "job").read_text() == "notes"
        copy_path(tmp_path, "job").unlink()
        left = tmp_path / "job.db.a.new"
        left.write_text("half")
        remove_incomplete(str(tmp_path), mine)
        assert not left.exists()
        database.commit([Persist(later, ())])
        made = database.extract("job")
        assert made is not None
        assert store(made[0], str(tmp_path), later)
        assert not store(made[0], str(tmp_path), mine), "another run has gone on"


def test_a_directory_that_is_missing_is_not_taken_for_a_first_run(tmp_path: Path) -> None:
    check(str(tmp_path), "job")
    assert os.listdir(tmp_path) == []
    with pytest.raises(DatabaseFileError, match="there is no such directory: make it, or mount its storage"):
        check(str(tmp_path / "missing"), "job")
    with pytest.raises(DatabaseFileError, match="has no slash"):
        check(str(tmp_path), "../job")
