"""The helpers that the client and the daemons share: writing a file, and reading the state of a process."""

from __future__ import annotations

import os
import time
from pathlib import Path
from typing import Any

import pytest

from seamark._base import code_copy
from seamark._base.files import BLOCK, PRIVATE, create, write
from seamark._base.proc import stat_fields
from seamark._torch import torch_threads
from support.file_size_limit import file_size_limit


def files_in(directory: Path) -> dict[str, bytes]:
    return {path.name: path.read_bytes() for path in directory.iterdir()}


def test_a_file_is_replaced_by_bytes_or_by_a_copy_of_another_file(tmp_path: Path) -> None:
    large = os.urandom(2 * BLOCK + 1)
    write(tmp_path / "a", large)
    write(tmp_path / "b", b"old")
    write(tmp_path / "b", tmp_path / "a")
    assert files_in(tmp_path) == {"a": large, "b": large}


def test_an_existing_file_stays_if_it_must_not_be_replaced(tmp_path: Path) -> None:
    write(tmp_path / "a", b"first", replace=False)
    with pytest.raises(FileExistsError):
        write(tmp_path / "a", b"second", replace=False)
    with pytest.raises(FileExistsError):
        create(tmp_path / "a", b"third")
    assert files_in(tmp_path) == {"a": b"first"}


def test_a_write_that_fails_half_way_leaves_only_the_old_file(tmp_path: Path) -> None:
    write(tmp_path / "a", b"old")
    with file_size_limit(5), pytest.raises(OSError, match="File too large"):
        write(tmp_path / "a", b"more than five bytes")
    assert files_in(tmp_path) == {"a": b"old"}


def test_the_temporary_file_of_a_killed_writer_is_removed(tmp_path: Path) -> None:
    (tmp_path / "a.new").write_text("half")
    write(tmp_path / "a", b"whole", unfinished=tmp_path / "a.new")
    assert files_in(tmp_path) == {"a": b"whole"}


@pytest.mark.parametrize(("mode", "expected"), [(None, 0o640), (PRIVATE, 0o600), (0o644, 0o644)])
def test_the_umask_decides_only_if_no_mode_is_given(tmp_path: Path, mode: int | None, expected: int) -> None:
    usual = os.umask(0o027)
    try:
        write(tmp_path / "a", b"", mode=mode)
    finally:
        os.umask(usual)
    assert (tmp_path / "a").stat().st_mode & 0o777 == expected


@pytest.mark.parametrize(
    ("sync", "expected"),
    [("all", [("file", False), ("directory", True)]), ("content", [("file", False)]), ("nothing", [])],
)
def test_the_content_is_synced_before_the_rename_and_the_directory_after_it(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, sync: Any, expected: list[tuple[str, bool]]
) -> None:
    synced = []

    def fsync(descriptor: int) -> None:
        synced.append(("directory" if os.path.isdir(descriptor) else "file", (tmp_path / "a").exists()))

    monkeypatch.setattr(os, "fsync", fsync)
    write(tmp_path / "a", b"new", sync=sync)
    assert synced == expected


def test_the_state_of_a_process_is_read_whatever_its_name_is() -> None:
    name = Path("/proc/thread-self/comm")
    usual = name.read_bytes().rstrip(b"\n")
    name.write_bytes(b"a) b (\xc3")
    try:
        assert stat_fields("/proc/thread-self/stat")[:2] == ["R", str(os.getppid())]
    finally:
        name.write_bytes(usual)


def test_the_exit_waits_for_a_thread_of_torch_that_runs_but_not_for_ever(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(torch_threads, "TIMEOUT", 0.05)
    name = Path("/proc/thread-self/comm")
    usual, began = name.read_bytes().rstrip(b"\n"), time.monotonic()
    name.write_bytes(b"pt_gloo_runloop")  # The thread that looks is running.
    try:
        torch_threads.wait_for_torch_threads()
    finally:
        name.write_bytes(usual)
    assert time.monotonic() - began >= 0.05


@pytest.mark.parametrize("source", ["SIZE = 1", "SIZE = "])
def test_a_copy_of_the_code_gets_bytecode_if_the_source_compiles(tmp_path: Path, monkeypatch, source: str) -> None:
    monkeypatch.setattr("sys.dont_write_bytecode", False)
    monkeypatch.setattr("sys.pycache_prefix", None)
    (tmp_path / "module.py").write_text(source)
    suffixes = [Path(path).suffix for path in code_copy._files_in(str(tmp_path))]
    assert suffixes == ([".py", ".pyc"] if source == "SIZE = 1" else [".py"])
