"""Which logs are removed from a full disk, and in which order."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest

from seamarkd.agent.host import full_disk
from seamarkd.agent.host.full_disk import is_written, make_room, missing_bytes
from seamarkd.agent.host.log_directories import record_log_directory
from seamarkd.agent.host.own_logs import create_log
from seamarkd.common.worker_exits import LOG_DISK_FULL, failure

MIB = 1 << 20
LOG = 64 << 10
"""Bytes of a log."""


@pytest.mark.parametrize(
    ("size", "free", "expected"),
    [(1000 << 30, 65 * MIB, 0), (1000 << 30, 60 * MIB, 4 * MIB), (100 * MIB, 5 * MIB, 0), (100 * MIB, 0, 5 * MIB)],
)
def test_a_small_disk_keeps_a_twentieth_free(size: int, free: int, expected: int) -> None:
    assert missing_bytes(size, free) == expected


class Disk:
    """A disk that is full while it has more than ``enough`` logs of ranks."""

    def __init__(self, state: Path) -> None:
        self.state = state
        self.homes = [state / "jobs", state / "standalone"]
        self.enough = 0

    def job(self, name: str, age: int, home: str = "jobs", log_dir: Path | None = None) -> Path:
        """The log directory of a job whose last output is ``age`` seconds old."""
        directory = log_dir or self.state / home / name / "logs"
        directory.mkdir(parents=True, exist_ok=True)
        record_log_directory(self.state / home, name, str(directory))
        for log in ("rank_0.log", "keeper.log"):
            path = create_log(directory / log)
            path.write_bytes(bytes(LOG))
            os.utime(path, (10_000 - age, 10_000 - age))
        return directory

    def missing(self, _: Path) -> int:
        """Bytes of the logs that are too many. Each job has two."""
        return (len(list(self.state.rglob("rank_*.log"))) - self.enough) * 2 * LOG


@pytest.fixture
def disk(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Disk:
    (tmp_path / "state").mkdir(mode=0o700)
    made = Disk(tmp_path / "state")
    monkeypatch.setattr(full_disk, "_missing", made.missing)
    return made


def logs(directory: Path) -> set[str]:
    return {path.name for path in directory.iterdir() if path.is_file()}


def test_the_oldest_ended_job_goes_first_and_no_more_than_needed(disk: Disk) -> None:
    living, newer, oldest, old = (
        disk.job("living", 400),
        disk.job("newer", 1),
        disk.job("oldest", 300, "standalone"),
        disk.job("old", 200),
    )
    disk.enough = 2
    assert make_room(disk.homes, {living})
    assert [logs(job) for job in (oldest, old)] == [set(), set()]
    assert [len(logs(job)) for job in (living, newer)] == [2, 2]


def test_a_removed_log_that_is_still_open_costs_no_other_job_its_logs(
    disk: Disk, monkeypatch: pytest.MonkeyPatch
) -> None:
    living, newer, oldest = disk.job("living", 400), disk.job("newer", 1), disk.job("oldest", 300)
    monkeypatch.setattr(full_disk, "_missing", lambda _: 2 * LOG)  # until the file is closed
    assert not make_room(disk.homes, {living})
    assert [len(logs(job)) for job in (oldest, newer)] == [0, 2]


def test_a_directory_stays_while_a_process_writes_a_log_there(disk: Disk) -> None:
    """The process may belong to another agent or container."""
    living, another = disk.job("living", 1), disk.job("another", 300)
    writing = [sys.executable, "-c", "import sys; print(1, flush=True); sys.stdin.read()"]
    with (another / "keeper.log").open("a") as log:
        process = subprocess.Popen(writing, stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=log)
    with process:
        assert process.stdout is not None
        assert process.stdout.readline() == b"1\n"
        assert not make_room(disk.homes, {living})
        assert logs(another) == {"rank_0.log", "keeper.log"}
        process.communicate()
    make_room(disk.homes, {living})
    assert logs(another) == set()


def test_a_user_s_files_stay_whatever_their_names(disk: Disk, tmp_path: Path) -> None:
    shared = tmp_path / "state" / "mine"
    shared.mkdir()
    for name in ("rank_0.log", "rank_1.log", "notes.txt"):
        (shared / name).write_text("a user's own")
    living = disk.job("living", 1)
    assert disk.job("ended", 300, log_dir=shared) == shared
    assert "rank_0.seamark.log" in logs(shared)
    make_room(disk.homes, {living})
    assert logs(shared) == {"rank_0.log", "rank_1.log", "notes.txt"}
    assert {(shared / name).read_text() for name in logs(shared)} == {"a user's own"}


def test_a_log_that_is_only_read_is_not_being_written(tmp_path: Path) -> None:
    path = tmp_path / "rank_0.log"
    path.touch()
    with path.open():
        assert not is_written(path)
    with path.open("a"):
        assert is_written(path)
    assert is_written(tmp_path / "missing"), "a missing file may be written"


def test_the_result_of_a_failed_job_names_the_full_log_disk() -> None:
    tail = ["Traceback", f"{LOG_DISK_FULL} (/logs)"]
    assert failure(1, tail) == f"exited with code 1; {LOG_DISK_FULL} (/logs)"
    assert failure(1, tail[:1]) == "exited with code 1"
    assert failure(0, []) == "exited with code 0 before it had completed"
