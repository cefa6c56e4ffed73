"""A host that was the head does not start its jobs again, once another host has restored its database."""

from __future__ import annotations

import asyncio
import os
import shutil
import socket
import subprocess
import sys
import time
from pathlib import Path

import pytest
from msgspec.structs import replace

from seamarkd.config.settings import SettingsError
from seamarkd.coordinator.model.effects import Persist
from seamarkd.coordinator.storage import former_head
from seamarkd.coordinator.storage.backup_schedule import HeadCopier
from seamarkd.coordinator.storage.former_head import leave_note, refuse_if_restored
from seamarkd.coordinator.storage.head_copies import HeadCopies, copies_in, own_name, write
from seamarkd.coordinator.storage.sqlite import Database
from support.copied_jobs import record


@pytest.fixture
def old(tmp_path: Path) -> tuple[Path, HeadCopies]:
    """The database of a head, and the copies of it."""
    for name in ("old", "share"):
        (tmp_path / name).mkdir()
    with Database(tmp_path / "old/coordinator.db") as database:
        database.commit([Persist(replace(record(), unconfirmed=False), ())])
        database.back_up()
        name = own_name(database.path.with_suffix(".copies"))
        write(database.newest_backup, tmp_path / "share", name)
        return database.path, copies_in(tmp_path / "share", name)


def refusal(database: Path, share: Path | str) -> str:
    """Why the coordinator of this database does not start; empty if it does."""
    try:
        asyncio.run(refuse_if_restored(database, str(share)))
    except SettingsError as error:
        return str(error)
    return ""


def lose(database: Path) -> None:
    """The head was last alive a minute ago."""
    os.utime(database.with_suffix(".copies"), (time.time() - 60.0,) * 2)


def test_a_former_head_says_who_leads_and_what_to_do(old: tuple[Path, HeadCopies]) -> None:
    database, copies = old
    share = copies.newest.parent
    lose(database)
    assert refusal(database, share) == ""
    assert leave_note(copies.newest) == ""
    assert f"but {socket.gethostname()} has restored its database at 20" in refusal(database, share)
    assert f"remove {copies.note} and run seamark up" in refusal(database, share)
    copies.note.unlink()
    assert refusal(database, share) == ""


def test_a_copy_may_be_tried_out_while_the_head_lives(old: tuple[Path, HeadCopies]) -> None:
    database, copies = old
    lose(database)
    leave_note(copies.newest)
    assert refusal(database, copies.newest.parent), "the note is newer than the head's last sign of life"

    async def live() -> None:
        copier = HeadCopier(database, str(copies.newest.parent))
        await copier.close(database)
        assert not copier.trouble

    time.sleep(1.0)  # the note has whole seconds
    asyncio.run(live())
    assert refusal(database, copies.newest.parent) == ""


def test_only_a_valid_note_about_its_own_copies_stops_a_head(old: tuple[Path, HeadCopies], tmp_path: Path) -> None:
    database, copies = old
    lose(database)
    renamed = Path(shutil.copy(copies.newest, tmp_path / "copy.db"))
    assert leave_note(renamed) == ""
    assert not list(tmp_path.glob("*restored*"))
    leave_note(copies.newest)
    assert refusal(database, "") == ""
    assert refusal(database, tmp_path / "missing") == ""
    assert refusal(tmp_path / "new/coordinator.db", copies.newest.parent) == ""
    copies.note.write_text("a user's text")
    assert refusal(database, copies.newest.parent) == ""


def test_a_note_that_can_not_be_written_is_reported(old: tuple[Path, HeadCopies]) -> None:
    _, copies = old
    copies.note.mkdir()
    assert leave_note(copies.newest) == f"can't write {copies.note}: Is a directory"


def test_storage_that_hangs_does_not_stop_the_head(
    old: tuple[Path, HeadCopies], monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    database, copies = old
    os.mkfifo(copies.note)
    monkeypatch.setattr(former_head, "STORAGE_TIMEOUT", 0.1)
    assert refusal(database, copies.note.parent) == ""
    assert "has not answered for 0.1 s" in caplog.text


def test_the_daemon_ends_with_an_exit_code_that_supervisord_respects(
    old: tuple[Path, HeadCopies], tmp_path: Path
) -> None:
    database, copies = old
    lose(database)
    leave_note(copies.newest)
    places = {"SEAMARK_PATHS_STATE": database.parent, "SEAMARK_COORDINATOR_COPIES": copies.note.parent}
    env = {**os.environ, **{name: str(value) for name, value in places.items()}, "XDG_RUNTIME_DIR": str(tmp_path)}
    command = [sys.executable, "-c", "from seamarkd.coordinator.main import main; main()"]
    done = subprocess.run(command, env=env, capture_output=True, text=True, timeout=60, check=False)
    assert done.returncode == 78, done.stderr
    assert "this host was the head" in done.stderr
