"""Which log files are Seamark's. All others stay unchanged."""

from __future__ import annotations

import hashlib
import os
import shutil
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from seamarkd.agent.host import own_logs
from seamarkd.agent.host.log_directories import find_log_directory, jobs_with_logs, record_log_directory
from seamarkd.agent.host.log_files import FILE_NAME, remove_outdated
from seamarkd.agent.host.log_limits import shorten
from seamarkd.agent.host.own_logs import MARKS, create_log, find_log, is_own, remove_log

LIMIT = 64 << 10


def sums(directory: Path) -> dict[str, str]:
    """The names and digests of the files that are not hidden."""
    return {path.name: hashlib.sha256(path.read_bytes()).hexdigest() for path in directory.glob("[!.]*")}


def test_a_log_that_seamark_created_is_used_by_the_next_run(tmp_path: Path) -> None:
    path = create_log(tmp_path / "new/rank_0.log")
    assert (path, path.read_bytes(), path.stat().st_mode & 0o777) == (tmp_path / "new/rank_0.log", b"", 0o600)
    path.write_text("first run\n")
    assert create_log(path) == find_log(path) == path
    assert path.read_text() == "first run\n"


def test_a_user_s_file_stays_and_the_log_gets_a_name_beside_it(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    theirs = tmp_path / "rank_0.log"
    theirs.write_text("mine")
    (tmp_path / "rank_0.seamark.log").write_text("mine, too")
    before = sums(tmp_path)
    ours = create_log(theirs)
    assert ours.name == "rank_0.seamark2.log"
    assert FILE_NAME.fullmatch(ours.name)
    sentence = f"{theirs} exists and is not Seamark's: it stays unchanged, and Seamark writes to {ours.name}"
    assert (ours.read_text(), caplog.messages) == (f"seamark: {sentence}\n", [sentence])
    assert create_log(theirs) == create_log(ours) == find_log(theirs) == ours, "the next run uses the same file"
    theirs.unlink()
    assert create_log(theirs) == ours, "the replacement of a rank uses the same file"
    assert sums(tmp_path).items() >= (before.items() - {(theirs.name, before[theirs.name])})


@pytest.mark.parametrize("handles", [True, False], ids=["file handles", "creation times"])
def test_a_file_that_took_the_place_of_a_log_is_not_seamarks(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, handles: bool
) -> None:
    if not handles:
        monkeypatch.setattr(own_logs, "MAX_HANDLE_SZ", 0)
    path = create_log(tmp_path / "rank_0.log")
    assert is_own(path)
    # Some file systems reuse the inode at once.
    path.unlink()
    path.write_text("mine")
    assert not is_own(path)
    remove_log(path)
    assert path.read_text() == "mine"


def test_a_log_with_another_name_or_in_another_directory_is_not_seamarks(tmp_path: Path) -> None:
    path = create_log(tmp_path / "a/rank_0.log")
    shutil.copytree(path.parent, tmp_path / "b")
    assert not is_own(tmp_path / "b/rank_0.log")
    kept = path.rename(path.with_name("rank_0.log.1"))
    assert not is_own(kept)
    link = path.with_name("rank_1.log")
    link.symlink_to(create_log(path))
    assert not is_own(link)


def test_no_file_of_the_user_is_shortened_or_removed(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    names = ["rank_0.log", "rank_0.log.1", "rank_0.generation_1.log", "keeper.log"]
    for name in names:
        (tmp_path / name).write_bytes(name.encode() * LIMIT)
    before = sums(tmp_path)
    for name in names:
        shorten(tmp_path / name, LIMIT)
    remove_outdated(create_log(tmp_path / "rank_0.generation_7.log"), 1)
    (tmp_path / "rank_0.generation_7.log").unlink()
    assert sums(tmp_path) == before

    def refuse(*_: object) -> None:
        raise OSError(95, "Operation not supported")

    monkeypatch.setattr("seamarkd.agent.host.log_limits.punch_hole", refuse)
    ours = create_log(tmp_path / "rank_0.log")
    ours.write_bytes(b"x" * 2 * LIMIT)
    shorten(ours, LIMIT)
    assert sums(tmp_path).items() >= before.items()
    assert (tmp_path / f"{ours.name}.1").read_bytes() == b"x" * 2 * LIMIT


def test_agents_that_want_the_same_log_at_once_get_the_same_file(tmp_path: Path) -> None:
    with ThreadPoolExecutor(8) as threads:
        for number in range(50):
            wanted = tmp_path / f"{number}/keeper.log"
            assert set(threads.map(create_log, [wanted] * 8)) == {wanted}
            assert len(os.listdir(wanted.parent / MARKS)) == 2


def test_a_log_is_marked_on_a_file_system_without_hard_links(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def refuse(*_: object) -> None:
        raise PermissionError(1, "Operation not permitted")

    monkeypatch.setattr(os, "link", refuse)
    assert is_own(create_log(tmp_path / "rank_0.log"))
    (tmp_path / "rank_1.log").touch()
    assert create_log(tmp_path / "rank_1.log").name == "rank_1.seamark.log"


@pytest.mark.parametrize(("mode", "own"), [(0o700, True), (0o755, False)])
def test_in_the_private_state_directory_all_logs_are_seamarks(tmp_path: Path, mode: int, own: bool) -> None:
    """Release 0.1.0 marked none."""
    (tmp_path / "state").mkdir(mode)
    logs = tmp_path / "state/jobs/job/logs"
    logs.mkdir(parents=True)
    (logs / "rank_0.log").touch()
    assert is_own(logs / "rank_0.log") == own
    assert (create_log(logs / "rank_0.log").name == "rank_0.log") == own


# --- log directories


def test_of_jobs_with_the_same_name_the_latest_is_found(tmp_path: Path) -> None:
    homes = [tmp_path / "jobs", tmp_path / "standalone"]
    (homes[0] / "job/logs").mkdir(parents=True)
    assert find_log_directory(homes, "job") == homes[0] / "job/logs"
    elsewhere = tmp_path / "else where\n\udce9"
    record_log_directory(homes[0], "job", str(elsewhere))
    assert find_log_directory(homes, "job") == elsewhere
    record_log_directory(homes[1], "job", "/standalone")
    os.utime(homes[0] / "job/.seamark-log-dir", (1, 1))
    assert find_log_directory(homes, "job") == Path("/standalone")
    record_log_directory(homes[0], "job", str(elsewhere))
    os.utime(homes[1] / "job/.seamark-log-dir", (1, 1))
    assert find_log_directory(homes, "job") == elsewhere
    record_log_directory(homes[0], "job", str(homes[0] / "job/logs"))
    assert find_log_directory(homes, "job") == homes[0] / "job/logs"
    assert jobs_with_logs(homes) == ["job"]


@pytest.mark.parametrize("dangling", [False, True])
def test_a_user_s_file_with_the_name_of_the_marks_stays_and_logs_are_written(tmp_path: Path, dangling: bool) -> None:
    marks = tmp_path / MARKS
    if dangling:
        marks.symlink_to("gone")
    else:
        marks.write_text("mine")
    assert create_log(tmp_path / "rank_0.log") == tmp_path / "rank_0.log"
    assert marks.is_symlink() if dangling else marks.read_text() == "mine"
