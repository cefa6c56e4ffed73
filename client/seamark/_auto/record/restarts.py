"""Tells the guard of a restart which outputs and saves a training without snapshots has written."""

from __future__ import annotations

import os

from seamark._auto.record.events import Event, Marked, Note, RunRecord, Wrote, only
from seamark._auto.record.input_files import size_of
from seamark._base.environment import RESTARTS_ASKED
from seamark._worker.restart_guard import RestartGuard, refusal_to_restart

UNPROTECTED = "runs without snapshots"
"""The name of the `Note` which says that the script trains without the snapshots of ``--auto-resume``."""


class UnprotectedRestart(RestartGuard):
    """A restart after the ``earlier`` attempts, of which none has a state. Without such a training, it checks nothing.

    Attributes:
        saves: the files from which the script may resume.

    Raises:
        RunRefused: the training has written outputs, and none of them can hold its weights.
    """

    def __init__(self, record: RunRecord, earlier: list[Event]) -> None:
        super().__init__()
        self.saves: set[str] = set()
        # Only the host of rank 0 knows whether there is a checkpoint.
        began = [note.at for note in only(Note, earlier) if note.name == UNPROTECTED and note.value and not note.rank]
        if not began or RESTARTS_ASKED in os.environ:
            return
        inputs = {each.path for each in only(Marked, earlier) if each.mark == "input"}
        files = (each for each in only(Wrote, earlier) if each.kind not in ("directory", "link"))
        writes = [each for each in files if each.path not in inputs or each.kind == "checkpoint"]
        # An empty file has nothing to lose, and may be the script's marker of its failure.
        outputs = [*filter(size_of, {record.absolute(each.path) for each in writes})]
        if outputs and all(each.kind == "text" for each in writes):
            raise refusal_to_restart(outputs)
        if not record.rank:
            saves = (each for each in writes if each.kind != "text" or each.at >= began[0])
            self.saves = {record.absolute(each.path) for each in saves if not each.path.endswith((".csv", ".log"))}
            for path in sorted(outputs, key=os.path.getsize):
                self.hold(path)
