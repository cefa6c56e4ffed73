"""Ranks share the directory with the pieces that a resume has taken away."""

from pathlib import Path

import pytest

from seamark._auto.files.aside import Aside
from seamark._auto.record.events import RunRecord


@pytest.mark.parametrize(
    ("change", "left"),
    [
        (lambda aside, path: aside.cut(path, 2, 4), b"1\n"),
        (lambda aside, path: aside.overwrite(path, b"0\n"), b"0\n"),
        (lambda aside, path: aside.remove(path), None),
    ],
    ids=["cut", "overwrite", "remove"],
)
def test_a_file_is_taken_back_although_another_rank_removes_the_empty_directory(tmp_path, monkeypatch, change, left):
    log = tmp_path / "log.csv"
    log.write_bytes(b"1\n2\n")

    def make_and_lose(directory, **options):
        monkeypatch.undo()
        directory.mkdir(**options)
        directory.rmdir()

    monkeypatch.setattr(Path, "mkdir", make_and_lose)
    aside = Aside(RunRecord({".": str(tmp_path)}))
    change(aside, str(log))
    assert (log.read_bytes() if log.exists() else None) == left
    (kept,) = [path for path in tmp_path.glob("_seamark.aside*/*") if path.suffix != ".json"]
    assert kept.read_bytes().endswith(b"2\n")
