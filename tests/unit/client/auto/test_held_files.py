"""Which of a run's missing files come back from their links."""

import time

from seamark._auto.files.aside import Aside
from seamark._auto.files.journal import Journal
from seamark._auto.record.events import RunRecord
from seamark._auto.run.held_files import HeldFiles


def test_a_file_that_another_rank_has_moved_aside_does_not_come_back(tmp_path):
    run = tmp_path / "_seamark-1"
    run.mkdir()
    record = RunRecord({".": str(tmp_path)})
    record.places.append(str(run))
    removed = tmp_path / "best.pt"
    moved = tmp_path / "rows.db"
    for path in (removed, moved):
        path.write_bytes(b"data")
    held = HeldFiles(str(run), record)
    held.hold([str(removed), str(moved)])
    removed.unlink()
    Aside(record).remove(str(moved), is_waiting=True)
    assert held.restore(Journal([]), time.time()) == []
    assert removed.read_bytes() == b"data"
    assert not moved.exists()


def test_a_host_does_not_get_the_files_of_another_that_shares_the_disk_of_the_run(tmp_path, monkeypatch):
    monkeypatch.setenv("GROUP_WORLD_SIZE", "2")
    for name in ("run", "survivor", "new"):
        (tmp_path / name).mkdir()
    log = tmp_path / "survivor/loss.csv"
    log.write_text("1\n")
    survivor, new = (HeldFiles(str(tmp_path / "run"), RunRecord({".": str(tmp_path / n)})) for n in ("survivor", "new"))
    survivor.hold([str(log)])
    assert new.restore(Journal([]), time.time()) == []
    assert not (tmp_path / "new/loss.csv").exists()
    log.unlink()
    survivor.restore(Journal([]), time.time())
    assert log.read_text() == "1\n"
