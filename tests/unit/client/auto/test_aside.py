"""What a resume takes away from the script's files is kept, whatever happens to its directory."""

import os
import tempfile
from pathlib import Path

import pytest

from seamark._auto.files.aside import Aside
from seamark._auto.record import directory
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


@pytest.mark.parametrize("is_on_machine", [True, False])
def test_pieces_survive_the_deletion_of_their_run(tmp_path, is_on_machine, caplog):
    (run := tmp_path / "saves/_seamark-1").mkdir(parents=True)
    (work := tmp_path / "work").mkdir()
    names = [os.fsdecode(b"caf\xe9.db"), "x" * 251 + ".csv"]
    for name in names:
        (work / name).write_bytes(b"1\n2\n")
    record = RunRecord({".": str(work)})
    record.places.append(str(run))
    Aside(record).remove(str(work / names[0]), is_waiting=True)
    Aside(record).cut(str(work / names[1]), 2, 4)
    if not is_on_machine:
        work.rename(tmp_path / "elsewhere")
        work = tmp_path / "saves/_seamark.rescued"
    directory.delete(str(run))
    assert ((work / names[0]).read_bytes(), run.exists()) == (b"1\n2\n", False)
    assert [path.read_bytes() for path in work.glob("*.before-step-0")] == [b"2\n"]
    assert "caf\\udce9.db" in caplog.text


def test_a_log_is_cut_although_the_working_directory_is_read_only(tmp_path, monkeypatch):
    (log := tmp_path / "log.csv").write_bytes(b"1\n2\n")
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path))
    Aside(RunRecord({".": "/proc/self/no such directory"})).cut(str(log), 2, 4)
    assert log.read_bytes() == b"1\n"
