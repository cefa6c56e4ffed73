"""``seamark restore``: which files it takes, what it refuses, and which epochs the new head gets."""

from __future__ import annotations

import os
import sqlite3
import subprocess
import sys
from pathlib import Path

import pytest
from msgspec.structs import replace

from seamark._protocol.messages import Dataset
from seamarkd.common.json_records import to_json
from seamarkd.coordinator.model.effects import Persist
from seamarkd.coordinator.model.jobs.record import JobRecord
from seamarkd.coordinator.shards.records import ShardChanges
from seamarkd.coordinator.storage.head_restore import epoch_of_restore, restore
from seamarkd.coordinator.storage.job_copies import store
from seamarkd.coordinator.storage.sqlite import Database
from seamarkd.errors import DatabaseFileError, StateError
from seamarkd.runtime.daemon_epoch import last_epoch, next_epoch
from support.copied_jobs import record


def head_copy(directory: Path, *records: JobRecord, ended: bool = False) -> Path:
    """A copy of the database of a coordinator with these jobs."""
    directory.mkdir()
    with Database(directory / "coordinator.db") as database:
        database.commit([Persist(replace(job, unconfirmed=False), ()) for job in records])
        if ended:
            database.back_up_at_end()
        else:
            database.back_up()
        return database.newest_backup


@pytest.fixture
def state(tmp_path: Path) -> Path:
    (tmp_path / "state").mkdir()
    return tmp_path / "state"


def test_a_restored_database_has_jobs_that_the_nodes_have_to_confirm(tmp_path: Path, state: Path) -> None:
    done = replace(record("SUCCEEDED"), spec=replace(record().spec, name="done"))
    copy = head_copy(tmp_path / "old", record(), done)
    before = copy.read_bytes()
    restored = restore(copy, state)
    assert (restored.jobs, restored.living) == (2, ["job"])
    assert copy.read_bytes() == before
    assert (state / "coordinator.db").stat().st_mode & 0o777 == 0o600
    with Database(state / "coordinator.db") as database:
        assert epoch_of_restore(database.path) == database.epoch - 1
        assert {job.spec.name: job.unconfirmed for job in database.jobs()} == {"done": True, "job": True}
        assert database.epoch > 300_000


def test_the_epochs_are_above_those_of_a_head_that_was_restored_before(tmp_path: Path) -> None:
    copy, epochs = head_copy(tmp_path / "old", record()), [0]
    for number in range(3):
        state = tmp_path / f"head-{number}"
        state.mkdir()
        restore(copy, state)
        epochs.append(last_epoch(state / "lighthouse.epoch"))
        assert epochs[-1] > epochs[-2] + 900, "the old lighthouse may have started often since the copy"
        with Database(state / "coordinator.db") as database:
            assert database.epoch > epochs[-2] + 900
            database.back_up()
            copy = database.newest_backup


@pytest.mark.parametrize("ended", [True, False])
def test_a_job_that_waited_when_the_coordinator_ended_still_waits(tmp_path: Path, state: Path, ended: bool) -> None:
    restore(head_copy(tmp_path / "old", record("PENDING"), ended=ended), state)
    with Database(state / "coordinator.db") as database:
        assert [job.unconfirmed for job in database.jobs()] == [not ended]


def test_a_job_that_waited_at_the_previous_copy_may_have_started_since(tmp_path: Path, state: Path) -> None:
    copy = head_copy(tmp_path / "old", record("PENDING"), ended=True)
    restore(copy.rename(copy.with_name("seamark-head-1.previous.db")), state)
    with Database(state / "coordinator.db") as database:
        assert [job.unconfirmed for job in database.jobs()] == [True]


def test_newer_records_of_shards_are_adopted_from_the_copy_of_the_job(tmp_path: Path, state: Path) -> None:
    share = tmp_path / "share"
    share.mkdir()
    job = replace(record(), books=str(share))
    copy = head_copy(tmp_path / "old", job)
    dataset = Dataset(name="inputs", size=4, shard_size=1)
    with Database(tmp_path / "old/coordinator.db") as database:
        database.commit([], [ShardChanges("job", datasets={7: dataset})])
        extracted = database.extract("job")
        assert extracted is not None
        assert store(extracted[0], str(share), extracted[1])
    restored = restore(copy, state)
    assert restored.old_shards == []
    with Database(state / "coordinator.db") as database:
        assert database.datasets("job") == [(7, dataset)]
        assert [job.unconfirmed for job in database.jobs()] == [True]
        assert database.jobs()[0].spec.env, "the copy for --books has no environment"


def test_a_database_is_restored_with_the_commits_in_its_log(tmp_path: Path, state: Path) -> None:
    """For instance from the disk of a head that has lost its power."""
    (tmp_path / "old").mkdir()
    with Database(tmp_path / "old/coordinator.db") as database:
        database.commit([Persist(record(), ())])
        for suffix in ("", "-wal"):
            copied = (tmp_path / f"copy{suffix}").write_bytes(Path(f"{database.path}{suffix}").read_bytes())
            assert copied
    assert restore(tmp_path / "copy", state).living == ["job"]


def test_a_file_that_can_not_be_used_is_refused(tmp_path: Path, state: Path) -> None:
    copy = head_copy(tmp_path / "old", record())
    text, half, newer, one_job, whole = (tmp_path / name for name in ("text", "half", "newer", "job", "whole"))
    text.write_text("not a database")
    half.write_bytes(copy.read_bytes()[:-8192])
    for file in (newer, one_job, whole):
        file.write_bytes(copy.read_bytes())
    with sqlite3.connect(newer) as connection:
        connection.execute("PRAGMA user_version = 99")
    with sqlite3.connect(one_job) as connection:
        connection.execute("UPDATE jobs SET record = ?", (to_json(replace(record(), copied_at=5.0)),))
    for file, words in {
        tmp_path / "missing": "there is no such file",
        tmp_path: "is a directory",
        text: "is not a copy of a coordinator's database",
        half: "is damaged: use the other copy beside it",
        newer: "has schema version 99",
        one_job: "has the records of one job",
    }.items():
        with pytest.raises(DatabaseFileError, match=words):
            restore(file, state)
        assert list(state.iterdir()) == []
    assert restore(whole, state).jobs == 1


def test_a_restore_is_refused_on_a_host_that_has_jobs(tmp_path: Path, state: Path) -> None:
    copy = head_copy(tmp_path / "old", record())
    with Database(state / "coordinator.db") as database:
        with pytest.raises(DatabaseFileError, match="a coordinator uses"):
            restore(copy, state)
        database.commit([Persist(record("SUCCEEDED"), ())])
        database.back_up()
    files = {path: path.read_bytes() for path in state.iterdir()}
    with pytest.raises(DatabaseFileError, match=r"has jobs already \(job\).* run seamark up.*mv .*coordinator.db\*"):
        restore(copy, state)
    (state / "coordinator.db").rename(tmp_path / "away")
    with pytest.raises(DatabaseFileError, match="backup-1 has jobs already"):
        restore(copy, state)
    (tmp_path / "away").rename(state / "coordinator.db")
    assert {path: path.read_bytes() for path in files} == files


def test_a_host_whose_coordinator_never_had_a_job_can_be_the_new_head(tmp_path: Path, state: Path) -> None:
    copy = head_copy(tmp_path / "old", record())
    with Database(state / "coordinator.db") as database:
        database.back_up()
    next_epoch(state / "lighthouse.epoch")
    assert restore(copy, state).living == ["job"]
    assert not list(state.glob("*backup*")), "a damaged database would be replaced by it"


@pytest.mark.parametrize("name", ["coordinator.db", "coordinator.db-wal", "coordinator.db.new", "coordinator.restored"])
def test_another_programs_file_is_left_alone(tmp_path: Path, state: Path, name: str) -> None:
    (state / name).write_text("a user's text")
    with pytest.raises((StateError, FileExistsError), match="Seamark"):
        restore(head_copy(tmp_path / "old", record()), state)
    assert [(path.name, path.read_text()) for path in state.iterdir()] == [(name, "a user's text")]


@pytest.mark.parametrize(
    ("roles", "next_step"),
    [("", "seamark up"), ("agent", "seamark up --roles lighthouse,coordinator,agent --save")],
)
def test_the_command_says_how_this_host_becomes_the_head(tmp_path: Path, roles: str, next_step: str) -> None:
    copy = head_copy(tmp_path / "old", record())
    env = {name: value for name, value in os.environ.items() if not name.startswith("SEAMARK_")}
    env |= {
        "XDG_RUNTIME_DIR": str(tmp_path / "run"),
        "XDG_STATE_HOME": str(tmp_path / "state"),
        "SEAMARK_COORDINATOR_ADDRESS": "tcp://127.0.0.2:1",
        **({"SEAMARK_SUITE_ROLES": roles} if roles else {}),
    }
    command = [sys.executable, "-m", "seamarkd.cli", "restore", str(copy)]
    said = subprocess.run(command, env=env, capture_output=True, text=True, check=True).stdout
    assert f"2. {next_step}\n" in said
    assert "HOSTFILE" in said
