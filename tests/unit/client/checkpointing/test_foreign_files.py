"""Seamark never removes, renames or changes a file in a checkpoint directory that it did not write."""

from __future__ import annotations

import errno
import hashlib
import itertools
import json
import os
import shutil
import signal
import stat
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest
import torch

from seamark import checkpoints
from seamark._checkpoint_files import digests, saving
from seamark.checkpoints import CheckpointError

FOREIGN = (
    # Plain scripts, by torch.save
    "model.pt",
    "best.pth",
    "checkpoint_12.tar",
    "rank0/model.pt",
    "step_10.pt",
    "step-000020.pt",
    "step_000000010.pt",
    "losses.csv",
    # torch.distributed.checkpoint
    ".metadata",
    "__0_0.distcp",
    "__1_0.distcp",
    "step_00000070/.metadata",
    "step_00000070/__0_0.distcp",
    # transformers
    "checkpoint-500/model.safetensors",
    "checkpoint-500/trainer_state.json",
    "checkpoint-500/rng_state_0.pth",
    "optimizer.pt",
    "scheduler.pt",
    # Lightning
    "epoch=3-step=400.ckpt",
    "last.ckpt",
    "last-v1.ckpt",
    # The names of Seamark's own files
    "step_00000010.pt",
    "step_00000020.pt",
    "step_00000020.done",
    "step_00000030.done",
    "step_00000030.pt.tmp",
    "step_00000040.pt.tmp",
    "step_00000040.done.tmp",
    "step_00000050.pt.quarantined",
    "step_00000060.pt.quarantined",
    "step_00000061.pt.quarantined",
    "step_00000062.pt.quarantined",
    "step_00000062.done.quarantined",
    "step_00000080.pt",
    "step_00000090.pt",
    "step_100000000.pt",
    "step_100000000.done",
    ".seamark-unfinished/step_00000105.pt.tmp",
    ".seamark-unfinished/notes.txt",
    ".seamark-unfinished-3",
)


def payload_of(step: int) -> dict[str, Any]:
    return {"step": step, "weights": torch.full((1000,), float(step))}


def saved(directory: Path, *steps: int, keep: int = 100) -> list[Path]:
    return [checkpoints.save(directory, step, payload_of(step), keep=keep) for step in steps]


def sums(directory: Path) -> dict[str, str]:
    """SHA-256 by name, of all files below the directory."""
    files = (path for path in directory.rglob("*") if path.is_file())
    return {str(path.relative_to(directory)): hashlib.sha256(path.read_bytes()).hexdigest() for path in files}


def put_foreign_files(directory: Path) -> dict[str, str]:
    for name in FOREIGN:
        (directory / name).parent.mkdir(parents=True, exist_ok=True)
        (directory / name).write_bytes(b"" if name.endswith(".done") else f"the user's {name}".encode())
    return sums(directory)


def killed_save(directory: Path, step: int, after: int) -> bool:
    """Saves in a child that kills itself after so many calls that change the disk; whether it came to that."""
    pid = os.fork()
    if pid == 0:
        try:
            torch.set_num_threads(1)  # those of OpenMP did not come along, and would be waited for
            calls = itertools.count(1)

            def deadly(real: Callable[..., Any]) -> Callable[..., Any]:
                def call(*arguments: Any, **options: Any) -> Any:
                    result = real(*arguments, **options)
                    if next(calls) == after:
                        os.kill(os.getpid(), signal.SIGKILL)
                    return result

                return call

            for name in ("link", "unlink", "fsync", "mkdir"):
                setattr(os, name, deadly(getattr(os, name)))
            saving.HashedFile.write = deadly(saving.HashedFile.write)  # type: ignore[method-assign]
            saved(directory, step, keep=2)
        finally:
            os._exit(0)
    return os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1]) == -signal.SIGKILL


def test_a_directory_full_of_other_files_stays_as_it_is(tmp_path: Path) -> None:
    foreign = put_foreign_files(tmp_path)
    assert len(foreign) == len(FOREIGN) == 40

    def assert_untouched() -> None:
        now = sums(tmp_path)
        assert {name: now.get(name) for name in foreign} == foreign

    said = checkpoints.prepare(tmp_path)
    assert said == [
        "Left step_00000030.pt.tmp and 2 more without Seamark's marker: delete what your programs don't need."
    ]
    assert sums(tmp_path) == foreign, "nothing was added either"
    saved(tmp_path, 101, 102, 103, 104, 105, keep=2)
    assert_untouched()
    newest = 105
    moments = 0
    while killed_save(tmp_path, 106 + moments, after=moments + 1):
        moments += 1
        checkpoints.clean(tmp_path)
        checkpoints.prepare(tmp_path)
        assert_untouched()
        found = checkpoints.latest(tmp_path)
        assert found is not None
        assert found.step >= newest
        newest = found.step
    assert newest > 105
    assert moments > 12
    saved(tmp_path, 200, 201, keep=2)
    assert checkpoints.clean(tmp_path) == []
    mine = {f"step_00000{step}{suffix}" for step in (200, 201) for suffix in (".pt", ".done")}
    assert sums(tmp_path).keys() == foreign.keys() | mine | {".seamark-unfinished-2/README"}
    assert_untouched()


# --- a file that has the name of a checkpoint that is saved


def empty_flag(path: Path) -> None:
    path.with_suffix(".done").touch()


def marker_of_a_later_format(path: Path) -> None:
    path.with_suffix(".done").write_text(json.dumps({"format": 2}))


def dangling_link(path: Path) -> None:
    path.symlink_to("elsewhere")


def plain_save(path: Path) -> None:
    torch.save(payload_of(5), path)


def plain_save_over_an_own_one(path: Path) -> None:
    saved(path.parent, 5)
    torch.save(payload_of(6), path)


def smaller_save_over_an_own_one(path: Path) -> None:
    saved(path.parent, 5)
    with path.open("wb") as file:
        torch.save({"step": 5}, file)


def unfinished_plain_save_over_an_own_one(path: Path) -> None:
    plain_save_over_an_own_one(path)
    os.truncate(path, 100)


def note_over_an_own_one(path: Path) -> None:
    saved(path.parent, 5)
    path.write_text("moved")


@pytest.mark.parametrize(
    ("put", "name"),
    [
        (plain_save, "step_00000005.pt"),
        (plain_save_over_an_own_one, "step_00000005.pt"),
        (smaller_save_over_an_own_one, "step_00000005.pt"),
        (unfinished_plain_save_over_an_own_one, "step_00000005.pt"),
        (note_over_an_own_one, "step_00000005.pt"),
        (Path.mkdir, "step_00000005.pt"),
        (dangling_link, "step_00000005.pt"),
        (empty_flag, "step_00000005.done"),
        (marker_of_a_later_format, "step_00000005.done"),
    ],
)
def test_a_foreign_file_in_the_way_of_a_save_is_named_and_stays(
    tmp_path: Path, put: Callable[[Path], None], name: str
) -> None:
    saved(tmp_path, 4)
    put(tmp_path / "step_00000005.pt")
    before, listed = sums(tmp_path), set(os.listdir(tmp_path))
    for _ in range(2):
        with pytest.raises(CheckpointError, match=f"{name} is in the way: Seamark did not write it.*Move it or give"):
            saved(tmp_path, 5)
        checkpoints.prepare(tmp_path)
    assert (sums(tmp_path), set(os.listdir(tmp_path))) == (before, listed)
    saved(tmp_path, 6, 7, 8, keep=1)
    assert listed - {"step_00000004.pt", "step_00000004.done"} <= set(os.listdir(tmp_path))


def test_a_foreign_file_with_the_very_same_content_is_no_conflict_and_stays_for_ever(tmp_path: Path) -> None:
    (elsewhere,) = saved(tmp_path / "elsewhere", 5)
    directory = tmp_path / "run"
    directory.mkdir()
    path = Path(shutil.copy(elsewhere, directory))
    inode = path.stat().st_ino
    for _ in range(2):
        assert saved(directory, 5) == [path]
        checkpoints.verify(path)
    saved(directory, 6, 7, 8, keep=1)
    os.truncate(path, 10)
    checkpoints.prepare(directory)
    saved(directory, 9, keep=1)
    assert (path.stat().st_ino, path.stat().st_size) == (inode, 10)


def test_a_file_that_appears_while_it_is_saved_is_not_replaced(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    path = tmp_path / "step_00000005.pt"
    link = os.link

    def late(old: Any, new: Any) -> None:
        if Path(new) == path:
            path.write_text("the user's")
        link(old, new)

    monkeypatch.setattr(os, "link", late)
    with pytest.raises(CheckpointError, match="step_00000005.pt is in the way"):
        saved(tmp_path, 5)
    assert path.read_text() == "the user's"
    assert not path.with_suffix(".done").exists()


# --- a checkpoint of Seamark's that another program wrote over


@pytest.fixture
def hashed(monkeypatch: pytest.MonkeyPatch) -> Iterator[list[str]]:
    files: list[str] = []
    real = hashlib.file_digest

    def file_digest(file: Any, algorithm: str) -> Any:
        files.append(Path(file.name).name)
        return real(file, algorithm)

    monkeypatch.setattr(hashlib, "file_digest", file_digest)
    monkeypatch.setattr(digests, "_digests", {})
    return files


def written_over(path: Path) -> bytes:
    """With as many bytes as before, which is usual: a model's size doesn't change."""
    theirs = bytes(path.stat().st_size)
    path.write_bytes(theirs)
    return theirs


def test_an_overwritten_checkpoint_is_skipped_with_a_warning_and_never_removed(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    _, path = saved(tmp_path, 1, 2)
    theirs = written_over(path)
    found = checkpoints.latest(tmp_path)
    assert found is not None
    assert found.step == 1
    assert "step_00000002.pt has changed since it was saved" in caplog.text
    assert "Another program has written it since" in caplog.text
    assert "Using step_00000001.pt instead" in caplog.text
    said, newest = checkpoints.prepare(tmp_path)
    assert "step_00000002.pt has changed since it was saved" in said
    assert newest == "The newest valid checkpoint is step_00000001.pt."
    saved(tmp_path, 3, 4, 5, keep=1)
    assert path.read_bytes() == theirs


def test_old_checkpoints_are_removed_without_being_read_and_others_are_read_once(
    tmp_path: Path, hashed: list[str]
) -> None:
    copied, kept, over = saved(tmp_path, 1, 2, 3)
    digests._digests.clear()  # as in a new process
    os.utime(copied)  # as after `cp -r`
    theirs = written_over(over)
    saved(tmp_path, 4, 5, 6, 7, keep=2)
    assert hashed == [over.name, copied.name]
    assert not copied.exists()
    assert not kept.exists()
    assert over.read_bytes() == theirs


@pytest.mark.parametrize("prepares", [True, False], ids=["by prepare", "by save"])
@pytest.mark.parametrize(("kept", "reserved"), [(0, False), (3, False), (2_000, False), (-1, False), (2_000, True)])
def test_an_interrupted_copy_is_moved_aside_and_never_removed(
    tmp_path: Path, prepares: bool, kept: int, reserved: bool
) -> None:
    saved(tmp_path, 1)
    copies = {}
    for suffix in ("cut", "cut-2", "cut-3"):
        (path,) = saved(tmp_path, 2)
        whole = path.read_bytes()
        name = f"{path.name}.{suffix}"
        copies[name] = whole[:kept].ljust(len(whole) if reserved else 0, b"\0")
        path.write_bytes(copies[name])
        os.utime(path, (1, 1))
        found = checkpoints.latest(tmp_path)
        assert found is not None
        assert found.step == 1
        if prepares:
            assert checkpoints.prepare(tmp_path)[0].startswith(f"Renamed {path.name} to {name}: ")
    saved(tmp_path, 2, 3, 4, keep=1)
    checkpoints.prepare(tmp_path)
    assert {path.name: path.read_bytes() for path in tmp_path.glob("*.pt.*")} == copies


# --- the first release, whose markers lack the time


def by_first_release(directory: Path, *steps: int) -> list[Path]:
    """Its markers have three fields, and are written after the file."""
    paths = saved(directory, *steps)
    for path in paths:
        marker = path.with_suffix(".done")
        fields = json.loads(marker.read_text())
        marker.write_text(json.dumps({name: fields[name] for name in ("format", "size", "sha256")}))
    return paths


def test_checkpoints_of_the_first_release_are_read_and_rotated(tmp_path: Path, hashed: list[str]) -> None:
    by_first_release(tmp_path, 1, 2, 3)
    assert [found.step for found in checkpoints.list_valid(tmp_path)] == [3, 2, 1]
    saved(tmp_path, 3)
    hashed.clear()
    saved(tmp_path, 4, keep=2)
    assert [found.step for found in checkpoints.list_valid(tmp_path)] == [4, 3]
    assert hashed == []


@pytest.mark.parametrize("precision", [1, 100, 1_000_000_000])
def test_a_damaged_checkpoint_is_recognized_by_its_mtime_even_if_that_was_rounded(
    tmp_path: Path, precision: int
) -> None:
    (path,) = saved(tmp_path, 1)
    mtime = path.stat().st_mtime_ns // precision * precision
    os.truncate(path, 10)
    os.utime(path, ns=(mtime, mtime))
    assert checkpoints.prepare(tmp_path)[0].startswith("Renamed step_00000001.pt to")


@pytest.mark.parametrize("restored", [False, True], ids=["in place", "copied with its times"])
def test_a_damaged_checkpoint_of_the_first_release_is_quarantined(tmp_path: Path, restored: bool) -> None:
    _, path = by_first_release(tmp_path, 1, 2)
    marker = path.with_suffix(".done")
    status = path.stat()
    os.truncate(path, 100)
    if restored:
        os.utime(path, ns=(status.st_atime_ns, status.st_mtime_ns))
    else:
        os.utime(path, ns=(0, 0))  # hours before its marker, on a slow disk
        while marker.stat().st_mtime_ns <= path.stat().st_ctime_ns:
            os.utime(marker)
    report = checkpoints.prepare(tmp_path)
    assert report[0].startswith("Renamed step_00000002.pt to step_00000002.pt.quarantined")
    saved(tmp_path, 2)


def test_a_file_that_replaced_a_checkpoint_of_the_first_release_is_kept(tmp_path: Path) -> None:
    written, moved = by_first_release(tmp_path, 1, 2)
    theirs = written_over(written)
    other = tmp_path / "older.pt"
    other.write_bytes(theirs)
    an_hour_ago = time.time() - 3600
    os.utime(other, (an_hour_ago, an_hour_ago))
    other.rename(moved)
    checkpoints.prepare(tmp_path)
    saved(tmp_path, 3, 4, keep=1)
    assert written.read_bytes() == moved.read_bytes() == theirs


def test_leftovers_of_killed_saves_of_the_first_release_are_reported_once_and_kept(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    directory = tmp_path / "run"
    saved(directory, 1)
    for name in ("step_00000002.pt", "step_00000003.pt.tmp", "step_00000003.done.tmp"):
        (directory / name).write_text("x")
    before = sums(directory)
    monkeypatch.setenv("SEAMARK_CHECKPOINT_DIGESTS", str(tmp_path / "digests"))
    assert checkpoints.prepare(directory) == [
        "Left step_00000002.pt and 2 more without Seamark's marker: delete what your programs don't need."
    ]
    assert checkpoints.prepare(directory) == []
    assert sums(directory) == before


# --- file systems


def test_without_hard_links_nothing_is_replaced_either(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def refuse(*_: object) -> None:
        raise PermissionError(errno.EPERM, "Operation not permitted")

    monkeypatch.setattr(os, "link", refuse)
    plain_save(tmp_path / "step_00000002.pt")
    before = sums(tmp_path)
    saved(tmp_path, 1, 3, 4, keep=2)
    with pytest.raises(CheckpointError, match="step_00000002.pt is in the way"):
        saved(tmp_path, 2)
    assert [found.step for found in checkpoints.list_valid(tmp_path)] == [4, 3]
    assert before.items() <= sums(tmp_path).items()


def test_the_directory_for_unfinished_saves_inherits_the_permissions_of_its_parent(tmp_path: Path) -> None:
    tmp_path.chmod(0o2775)
    saved(tmp_path, 1)
    assert stat.S_IMODE((tmp_path / ".seamark-unfinished").stat().st_mode) == 0o2775


def test_a_symlink_in_place_of_a_directory_of_seamark_is_not_followed(tmp_path: Path) -> None:
    saved(tmp_path / "other", 1)
    left = tmp_path / "other" / ".seamark-unfinished" / "step_00000009.pt.tmp"
    left.write_text("x")
    (tmp_path / "run").mkdir()
    (tmp_path / "run" / ".seamark-unfinished").symlink_to(left.parent)
    assert checkpoints.clean(tmp_path / "run") == []
    saved(tmp_path / "run", 1)
    assert left.exists()
    assert stat.S_ISLNK(os.lstat(tmp_path / "run" / ".seamark-unfinished").st_mode)


def test_a_longer_file_in_the_place_of_a_checkpoint_stays_although_it_has_its_time(tmp_path: Path) -> None:
    for step in (1, 2):
        checkpoints.save(tmp_path, step, {"step": step})
    path = tmp_path / "step_00000001.pt"
    before = path.stat()
    path.write_bytes(b"mine" * before.st_size)
    os.utime(path, ns=(before.st_atime_ns, before.st_mtime_ns))
    checkpoints.save(tmp_path, 3, {"step": 3})
    checkpoints.clean(tmp_path)
    assert path.read_bytes() == b"mine" * before.st_size
