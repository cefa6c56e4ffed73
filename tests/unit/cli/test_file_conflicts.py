"""Files of other programs that supervisord would overwrite, rename or remove are found first."""

from __future__ import annotations

import socket
from pathlib import Path

import pytest

from seamarkd.cli.suite.file_conflicts import foreign_files

PROGRAMS = ("lighthouse", "agent-0")


def test_a_new_directory_and_one_that_seamark_has_used_have_no_conflicts(tmp_path: Path) -> None:
    assert foreign_files(tmp_path, tmp_path, PROGRAMS) == []
    with socket.socket(socket.AF_UNIX) as left:
        left.bind(str(tmp_path / "supervisor.sock"))
    (tmp_path / "supervisord.pid").write_text("123\n")
    (tmp_path / "supervisord.log").write_text("2026-12-18 17:43:33,151 INFO spawned: 'lighthouse' with pid 24102\n")
    (tmp_path / "agent-0.log").write_text("what a daemon says that can't begin\n")
    assert foreign_files(tmp_path, tmp_path, PROGRAMS) == []


@pytest.mark.parametrize(
    ("name", "text"),
    [
        ("supervisor.sock", "mine"),
        ("supervisord.pid", "mine"),
        ("supervisord.log", "2026-12-18 17:43:33,151 INFO spawned: 'nginx' with pid 24102\n"),
        ("supervisord.log.3", "mine"),
        ("agent-0.log", "mine"),
        ("lighthouse.log.5", "mine"),
    ],
)
def test_a_file_of_another_program_is_a_conflict(tmp_path: Path, name: str, text: str) -> None:
    (tmp_path / name).write_text(text)
    (tmp_path / "agent-1.log").write_text("not to be written")
    assert foreign_files(tmp_path, tmp_path, PROGRAMS) == [tmp_path / name]
