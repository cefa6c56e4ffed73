"""A training's part of a shell's log is kept and restored without reading the rest of the log into memory."""

from __future__ import annotations

import tracemalloc

import pytest

from seamark._worker.shell.logs import SEARCHED_BYTES, ShellLog, keep_unfinished

OWN = b"step 1\nstep 2\n"


@pytest.mark.parametrize("is_emptied", [False, True])
def test_the_part_behind_a_long_log_is_kept_and_printed_only_if_it_is_lost(tmp_path, capfdbinary, is_emptied):
    run = tmp_path / "run"
    run.mkdir()
    log = tmp_path / "train.log"
    # The part lies across the border of two searched pieces.
    start = 20 * SEARCHED_BYTES - 3
    log.write_bytes(bytes(start) + OWN)
    ShellLog(str(log), start).note_in(str(run))
    tracemalloc.start()
    keep_unfinished(str(run), "0")
    if is_emptied:
        log.write_bytes(b"")
    ShellLog(str(log), 0).restore_from(str(run))
    _, peak = tracemalloc.get_traced_memory()
    tracemalloc.stop()
    assert (run / "shell-log-0.txt").read_bytes() == OWN
    assert capfdbinary.readouterr().out == OWN * is_emptied
    assert peak < 4 * SEARCHED_BYTES
