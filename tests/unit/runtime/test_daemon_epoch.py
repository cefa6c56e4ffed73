"""The epoch rises with every start, and is on disk before it is used."""

from __future__ import annotations

import os
from pathlib import Path

import pytest

from seamarkd.runtime.daemon_epoch import HIGHEST, EpochError, next_epoch


def test_the_epoch_rises_with_every_start(tmp_path: Path) -> None:
    assert [next_epoch(tmp_path / "epoch") for _ in range(3)] == [1, 2, 3]
    assert os.listdir(tmp_path) == ["epoch"]


def test_the_epoch_file_is_synced_before_and_after_its_rename(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    calls = []

    def recorded(name: str) -> None:
        original = getattr(os, name)

        def call(*args: object, **kwargs: object) -> object:
            target = args[0]
            kind = "directory" if isinstance(target, int) and os.path.isdir(f"/proc/self/fd/{target}") else "file"
            calls.append(name if name == "rename" else f"{name} {kind}")
            return original(*args, **kwargs)

        monkeypatch.setattr(os, name, call)

    for name in ("write", "fsync", "rename"):
        recorded(name)
    next_epoch(tmp_path / "epoch")
    assert calls == ["write file", "fsync file", "rename", "fsync directory"]


@pytest.mark.parametrize("content", [b"", b"seven", b"\xff\xfe", b"0", b"-5", b"1_0", b"9999999"])
def test_a_file_without_a_number_is_refused_and_left_alone(tmp_path: Path, content: bytes) -> None:
    path = tmp_path / "epoch"
    path.write_bytes(content)
    with pytest.raises(EpochError, match=str(path)):
        next_epoch(path)
    assert path.read_bytes() == content


def test_a_missing_epoch_file_in_a_used_directory_gives_a_much_higher_epoch(tmp_path: Path) -> None:
    """Who knows a higher epoch would take the new daemon for an old one."""
    for _ in range(3):
        last = next_epoch(tmp_path / "epoch")
    (tmp_path / "jobs").mkdir()
    assert next_epoch(tmp_path / "epoch") == last + 1
    (tmp_path / "epoch").unlink()
    after = next_epoch(tmp_path / "epoch")
    assert 300_000 < after < HIGHEST
    assert next_epoch(tmp_path / "epoch") == after + 1


def test_a_foreign_file_with_a_similar_name_is_not_touched(tmp_path: Path) -> None:
    (tmp_path / "m.epoch.tmp").write_text("mine")
    assert [next_epoch(tmp_path / "m.epoch") for _ in range(2)] == [1, 2]
    assert sorted(os.listdir(tmp_path)) == ["m.epoch", "m.epoch.tmp"]
    assert (tmp_path / "m.epoch.tmp").read_text() == "mine"
