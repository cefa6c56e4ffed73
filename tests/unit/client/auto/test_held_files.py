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
