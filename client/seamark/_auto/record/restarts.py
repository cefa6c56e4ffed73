"""Keeps a training without snapshots from being restarted into its own outputs.

Such a job is restarted only if the script resumes by itself, which shows when it reads what its training has saved.
"""

from __future__ import annotations

import contextlib
import io
import os

from seamark._auto.record.events import Event, Marked, Note, RunRecord, Wrote, only
from seamark._base.aborts import RunRefused
from seamark._base.environment import RESTARTS_ASKED
from seamark._base.shown_paths import shown_path
from seamark._worker.connection.notices import abort_job, some

UNPROTECTED = "runs without snapshots"
"""The name of the `Note` which says that the script trains without the snapshots of ``--auto-resume``."""
MOST_BYTES = 64 << 20
"""How much of the outputs is held in memory, in case the setup code of a script that does not resume changes them."""


class UnprotectedRestart:
    """A restart after the ``earlier`` attempts, of which none has a state. Without such a training, it checks nothing.

    Attributes:
        saves: the files from which the script may resume.

    Raises:
        RunRefused: the training has written outputs, and none of them can hold its weights.
    """

    def __init__(self, record: RunRecord, earlier: list[Event]) -> None:
        self.saves: set[str] = set()
        self._outputs: list[str] = []
        self._contents: dict[str, bytes] = {}
        # Only the host of rank 0 knows whether there is a checkpoint.
        began = [note.at for note in only(Note, earlier) if note.name == UNPROTECTED and note.value and not note.rank]
        if not began or RESTARTS_ASKED in os.environ:
            return
        inputs = {each.path for each in only(Marked, earlier) if each.mark == "input"}
        writes = [each for each in only(Wrote, earlier) if each.kind not in ("directory", "link")]
        writes = [each for each in writes if each.path not in inputs or each.kind == "checkpoint"]
        self._outputs = sorted(filter(os.path.isfile, {record.absolute(each.path) for each in writes}))
        if self._outputs and all(each.kind == "text" for each in writes):
            raise self._refusal()
        if self._outputs and not record.rank:
            saves = (each for each in writes if each.kind != "text" or each.at >= began[0])
            self.saves = {record.absolute(each.path) for each in saves if not each.path.endswith((".csv", ".log"))}
            self._hold_outputs()

    def before_read(self, path: str) -> None:
        """Notes that the script reads ``path``, which it has not written in this attempt."""
        if path in self.saves:
            self.saves = set()
            self._contents = {}

    def check(self) -> None:
        """Raises RunRefused if the script has not resumed by now, after giving the outputs their content back."""
        if not self.saves:
            return
        self.saves = set()
        for path, content in self._contents.items():
            with contextlib.suppress(OSError):
                if _content_of(path) != content:
                    # The script may still have the file open, and flush it when it exits.
                    with io.BufferedWriter(io.FileIO(unfinished := f"{path}.seamark-{os.getpid()}", "w")) as file:
                        file.write(content)
                    os.replace(unfinished, path)
        refusal = self._refusal()
        abort_job(refusal)
        raise refusal

    def _hold_outputs(self) -> None:
        room = MOST_BYTES
        for path in sorted(self._outputs, key=os.path.getsize):
            room -= os.path.getsize(path)
            if room >= 0 and (content := _content_of(path)) is not None:
                self._contents[path] = content

    def _refusal(self) -> RunRefused:
        return RunRefused(
            "the job is not restarted, because its training has no snapshots and the script does not resume by itself. "
            f"It would begin at step 0 and write into {some([*map(shown_path, self._outputs)], ', ')} again. To allow "
            "such restarts, add --max-restarts N"
        )


def _content_of(path: str) -> bytes | None:
    with contextlib.suppress(OSError), io.FileIO(path) as file:
        return file.readall()
    return None
