"""Removes the files that repeated code has written again, and that a later training loop had already removed.

A restart repeats the setup and the end of each earlier loop, but skips the steps that have removed their checkpoints.
"""

from __future__ import annotations

import contextlib
import os
from collections.abc import Mapping

from seamark._auto.files.aside import discard
from seamark._auto.files.journal import Journal
from seamark._auto.files.versions import sample_of
from seamark._auto.phases import is_loop
from seamark._auto.record.events import Event, Note, RunRecord, only
from seamark._auto.record.names import checksum
from seamark._base import files
from seamark._base.shown_paths import shown_path
from seamark._worker.connection.notices import tell_user

REMOVED_LATER = "removed after its loop"
"""The name of the `Note` with a file that an earlier stage has written and a later one has removed."""


class Rotation:
    """The paths that the script has removed after an earlier stage wrote them.

    Args:
        earlier: the events of the earlier attempts.
        written: the stage in which this process has last written each path. The caller updates it.
    """

    def __init__(self, record: RunRecord, earlier: list[Event], journal: Journal, written: Mapping[str, int]) -> None:
        self._record = record
        self._journal = journal
        self._written = written
        self._removals = [note for note in only(Note, earlier) if note.name == REMOVED_LATER]
        self._removed: set[str] = set()
        self._of_skipped_steps: dict[str, tuple[int, list[int]]] = {}

    def before_removal(self, path: str, stage: int) -> None:
        """Records that ``stage`` removes ``path``, if an earlier stage has written that.

        The code between two loops counts too, because it includes the second loop's beginning, up to its first update.
        """
        first = self._journal.first.get(path)
        if self._written.get(path, first.stage if first else stage) < stage:
            self._removed.add(path)
            self._record.add(Note(REMOVED_LATER, self._record.portable(path)))

    def at_snapshot(self, stage: int) -> dict[str, tuple[int, list[int]]]:
        """Returns ``Metadata.written_again`` for a snapshot amid the repeated steps of the loop ``stage``."""
        again = {name: entry for name, entry in self._of_skipped_steps.items() if entry[0] == stage}
        for note in self._removals:
            path = self._record.absolute(note.value)
            if self._written.get(path) == stage:
                with contextlib.suppress(OSError):
                    again[note.value] = (stage, _checksums(path))
        return again

    def skip_steps(self, written_again: Mapping[str, tuple[int, list[int]]]) -> None:
        """Notes what an earlier attempt has written again in steps that this process skips."""
        self._of_skipped_steps.update(written_again)

    def remove_again(self, snapshot_at: float, present: int) -> None:
        """Repeats the removals from before the snapshot at which the loop ``present`` resumes."""
        for note in self._removals:
            path = self._record.absolute(note.value)
            if path in self._removed:
                # The script may have recreated the path since, with an external program that no hook sees.
                continue
            stage, checksums = self._of_skipped_steps.get(note.value, (present, []))
            stage = self._written.get(path, stage)
            if not is_loop(stage) and path not in self._journal.initial_checkpoints:
                continue
            if note.at >= snapshot_at or stage >= present or self._journal.is_changed_after(path, stage):
                continue
            with contextlib.suppress(OSError):
                # Another rank may have removed a part of the same directory.
                if path in self._written or set(_checksums(path)).issubset(checksums):
                    discard(path)
                else:
                    tell_user(
                        f"{shown_path(path)} stays, although the script has removed it: it has changed since a "
                        "restart wrote it again"
                    )


def _checksums(path: str) -> list[int]:
    """Returns a checksum of the name, size and both ends of each file at or below ``path``."""
    checksums = []
    for file in files.below(path) if os.path.isdir(path) else [path]:
        size = os.lstat(file).st_size
        # Reading a pipe would block.
        sample = sample_of(file, size) if os.path.isfile(file) else 0
        checksums.append(checksum((os.path.relpath(file, path), size, sample)))
    return checksums
