"""Copies of the coordinator's database in another directory: complete, private, and never in the way of the jobs."""

from __future__ import annotations

import asyncio
import os
import signal
import sqlite3
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest
from msgspec.structs import replace

from seamarkd.coordinator.model.effects import Persist
from seamarkd.coordinator.model.jobs.record import JobRecord
from seamarkd.coordinator.storage.backup_schedule import HeadCopier
from seamarkd.coordinator.storage.head_copies import copies_in, own_name, write
from seamarkd.coordinator.storage.sqlite import Database
from support.copied_jobs import record


@pytest.fixture
def database(tmp_path: Path) -> Iterator[Database]:
    (tmp_path / "state").mkdir()
    (tmp_path / "share").mkdir()
    with Database(tmp_path / "state/coordinator.db") as opened:
        yield opened


def backed_up(database: Database, *records: JobRecord) -> Path:
    """The newest backup, after these changes."""
    database.commit([Persist(replace(job, unconfirmed=False), ()) for job in records])
    database.back_up()
    return database.newest_backup


def jobs_in(copy: Path) -> dict[str, bytes]:
    with sqlite3.connect(f"{copy.as_uri()}?immutable=1", uri=True) as connection:
        return dict(connection.execute("SELECT name, record FROM jobs"))


def named(name: str, **changes: object) -> JobRecord:
    plain = record()
    return replace(plain, spec=replace(plain.spec, name=name), **changes)


def test_the_two_newest_copies_are_kept_and_only_their_owner_can_read_them(database: Database, tmp_path: Path) -> None:
    share = tmp_path / "share"
    (share / "mine.txt").write_text("a user's")
    for number in range(3):
        write(backed_up(database, named(f"job-{number}")), share, "head-1")
    copies = copies_in(share, "head-1")
    assert (len(jobs_in(copies.newest)), len(jobs_in(copies.previous))) == (3, 2)
    assert sorted(os.listdir(share)) == ["mine.txt", copies.newest.name, copies.previous.name]
    assert {path.stat().st_mode & 0o777 for path in copies[:2]} == {0o600}


def test_no_copy_keeps_the_environment_of_a_job_that_has_ended(database: Database, tmp_path: Path) -> None:
    for state in ("RUNNING", "SUCCEEDED"):
        write(backed_up(database, named("job", state=state)), tmp_path / "share", "head-1")
    for copy in copies_in(tmp_path / "share", "head-1")[:2]:
        assert b"secret" not in copy.read_bytes()


def test_another_programs_file_stays_as_it_is(database: Database, tmp_path: Path) -> None:
    for path in copies_in(tmp_path / "share", "head-1")[:3]:
        path.write_text("a user's text")
        with pytest.raises(FileExistsError, match="is not Seamark's: move it away"):
            write(backed_up(database, named("job")), tmp_path / "share", "head-1")
        assert path.read_text() == "a user's text"
        path.unlink()


def test_the_name_is_chosen_once_and_differs_between_coordinators(tmp_path: Path) -> None:
    first, second = own_name(tmp_path / "a"), own_name(tmp_path / "b")
    assert first != second
    assert own_name(tmp_path / "a") == first
    (tmp_path / "a").write_text("a user's text")
    with pytest.raises(FileExistsError, match="is not Seamark's: move it away"):
        own_name(tmp_path / "a")


def test_the_command_writes_a_copy_or_prints_why_not(database: Database, tmp_path: Path) -> None:
    backup, share = backed_up(database, named("job")), tmp_path / "later"
    command = [
        sys.executable,
        "-P",
        "-m",
        "seamarkd.coordinator.storage.head_copies",
        str(backup),
        str(share),
        "head-1",
    ]
    failed = subprocess.run(command, capture_output=True, text=True, timeout=60, check=False)
    assert (failed.returncode, failed.stderr) == (1, f"there is no directory {share}: make it, or mount its storage\n")
    share.mkdir()
    subprocess.run(command, timeout=60, check=True)
    assert (share / "seamark-head-1.newest.db").read_bytes() == backup.read_bytes()


async def updated(copier: HeadCopier, backup: Path) -> None:
    copier.update(backup)
    assert copier._task is not None
    await copier._task


def test_an_unusable_directory_is_logged_once_and_so_is_its_return(
    database: Database, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    backup, share = backed_up(database, named("job")), tmp_path / "later"

    async def scenario() -> None:
        copier = HeadCopier(database.path, str(share))
        for _ in range(2):
            await updated(copier, backup)
            assert f"no copy of the database in {share} since 20" in copier.trouble
            assert f"there is no directory {share}: make it, or mount its storage" in copier.trouble
        share.mkdir()
        await updated(copier, backup)
        assert copier.trouble == ""
        await copier.close(backup)

    caplog.set_level("INFO")
    asyncio.run(scenario())
    assert [line.levelname for line in caplog.records if "cop" in line.getMessage()] == ["ERROR", "INFO"]


def test_a_share_that_hangs_delays_neither_the_coordinator_nor_its_end(
    database: Database, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The process that writes is stopped, so that it answers as little as one that waits for the storage."""
    backup = backed_up(database, named("job"))
    monkeypatch.setattr("seamarkd.coordinator.storage.backup_schedule.SLOW", 0.1)
    monkeypatch.setattr("seamarkd.coordinator.storage.backup_schedule.CLOSE_TIMEOUT", 0.1)

    async def scenario() -> None:
        copier = HeadCopier(database.path, str(tmp_path / "share"))
        copier.update(backup)
        async with asyncio.timeout(10.0):
            while copier.process is None:
                await asyncio.sleep(0)
            copier.process.send_signal(signal.SIGSTOP)
            while not copier.trouble:
                await asyncio.sleep(0.01)
            assert "has not answered" in copier.trouble
            copier.update(backup)
            await copier.close(backup)
            assert copier.process.returncode == -signal.SIGKILL

    asyncio.run(scenario())
