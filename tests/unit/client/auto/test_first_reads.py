"""The version of an output that was read after a loop stays available when the script replaces the file."""

import errno
import os

import pytest

from seamark._auto.files.versions import FirstReads
from seamark._auto.phases import RunPhase, ScriptPosition
from seamark._auto.record.events import RunRecord


def refuse(*_):
    raise OSError(errno.EPERM, "Operation not permitted")


@pytest.mark.parametrize("link", [os.link, refuse], ids=["with hard links", "without"])
def test_a_replaced_file_keeps_the_version_that_was_read(tmp_path, monkeypatch, link):
    monkeypatch.setattr(os, "link", link)
    (tmp_path / "run").mkdir()
    record = RunRecord({".": str(tmp_path)})
    record.places = [str(tmp_path / "run")]
    best = tmp_path / "best.pt"
    best.write_text("first fold")
    reads = FirstReads(record)
    position = ScriptPosition(RunPhase.AFTER_LOOP)
    position.stage = 2
    reads.before_read(str(best), position, is_checkpoint=True)
    reads.before_change(str(best), is_in_place=False)
    best.unlink()
    best.write_text("second fold")
    with open(FirstReads(record).before_read(str(best), position, is_checkpoint=True)) as kept:
        assert kept.read() == "first fold"
