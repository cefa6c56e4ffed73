"""Keeps track of the outputs that repeated code must not see, because it did not see them the first time."""

from __future__ import annotations

import os
from collections.abc import Callable, Collection, Iterable

from seamark._auto.files.journal import Journal, ancestors
from seamark._auto.phases import REPEATED_CODE, REPLAY, RunPhase, ScriptPosition
from seamark._auto.record import names
from seamark._auto.record.events import RESUMED, Marked, Note, RunRecord, only


class HiddenOutputs:
    """The future outputs of this process. Each one stays hidden until the script creates it again.

    Args:
        is_fresh: whether a path was written since this process has started.

    Attributes:
        paths, names: the hidden paths, and their base names for fast checks.
        markers: those of them that may be the script's sign of its own failure.
        made_again: the outputs of earlier attempts that this process has created too.
        on_ranks_resumed: is called when a launcher finds in the record that its ranks have resumed.
    """

    def __init__(
        self, record: RunRecord, journal: Journal, position: ScriptPosition, is_fresh: Callable[[str], bool]
    ) -> None:
        self._record = record
        self._journal = journal
        self._position = position
        self._is_fresh = is_fresh
        self.paths: set[str] = set()
        self.names: set[str] = set()
        self.markers: Collection[str] = ()
        self.made_again: set[str] = set()
        self.on_ranks_resumed: Callable[[], object] = bool
        self._shown: set[str] = set()
        self._looked_for: set[str] = set()

    def hide(self, paths: set[str], markers: Collection[str] = ()) -> None:
        """Hides these outputs in place of all others."""
        self.paths = paths - self._shown - self.made_again
        self.names = set(map(os.path.basename, self.paths))
        self.markers = markers

    def clear(self) -> None:
        """Makes all outputs visible."""
        self.hide(set())

    def show(self, paths: set[str]) -> None:
        """Makes these outputs visible for good, because the user has named them."""
        if not paths <= self._shown:
            self._shown |= paths
            self.hide(self.paths)

    def has(self, path: str) -> bool:
        """Whether the script, which is looking for ``path``, must not find it."""
        if path in self.paths:
            self.follow_others([path])
            self._note_search(self.paths & {path})
        return path in self.paths

    def in_listing(self, directory: str, entries: list[str]) -> set[str]:
        """Returns the entries to omit from a listing of ``directory``."""
        paths = {os.path.join(directory, name) for name in self.names.intersection(entries)}
        self.follow_others(paths)
        paths &= self.paths
        stage = self._position.stage
        made = {path for path in paths if os.path.isdir(path) and self._journal.first[path].stage == stage}
        # A script that counts the entries would choose the number of a later job.
        if made and self._position.phase in REPLAY and self._has_folder_of_later_job(directory, entries):
            paths -= made
        self._note_search(paths)
        own = {name for name in entries if name.startswith(names.DIRECTORY)} if self.paths else set()
        return own | set(map(os.path.basename, paths))

    def _note_search(self, paths: set[str]) -> None:
        # A step that lists a folder is not looking for a checkpoint to resume from.
        if self._position.phase in REPEATED_CODE:
            self._looked_for |= paths

    def _has_folder_of_later_job(self, directory: str, entries: list[str]) -> bool:
        journal = self._journal
        paths = (os.path.join(directory, name) for name in entries if name[0] not in "._")
        return any(not journal.has(path) and os.path.isdir(path) and journal.is_recent(path) for path in paths)

    def missed_checkpoints(self, stage: int) -> list[str]:
        """Returns the earlier checkpoints of ``stage`` that the script has looked for, and could not see."""
        return [
            path
            for path, each in self._journal.first.items()
            if each.kind == "checkpoint" and each.stage == stage
            if not self._looked_for.isdisjoint((path, *ancestors(path))) and os.path.exists(path)
        ]

    def is_only_made_earlier(self, path: str) -> bool:
        """Whether an earlier attempt has created a path, and this process has not."""
        first = self._journal.first.get(path)
        return first is not None and first.is_new and path not in self.made_again

    def make_again(self, path: str) -> None:
        """Makes an output that the script creates visible, with the directories above it."""
        if not self._journal.first:
            return
        for each in (path, *ancestors(path)):
            if each in self._journal.first:
                self.made_again.add(each)
            if each in self.paths:
                self.paths.discard(each)
                if self._position.phase in REPLAY:
                    self._record.add(Marked(self._record.portable(each), "made again"))

    def follow_others(self, paths: Iterable[str] = ()) -> None:
        """Unhides what other processes have created again. After the replay, ``paths`` are checked by their times."""
        if self._position.phase not in REPLAY:
            self.paths -= {path for path in paths if not os.path.lexists(path) or self._is_fresh(path)}
            return
        record = self._record
        present = list(filter(record.is_present, record.read()))
        self.paths -= {record.absolute(each.path) for each in only(Marked, present) if each.mark == "made again"}
        is_in_setup = self._position.phase is RunPhase.REPEATED_SETUP
        if is_in_setup and any(note.name == RESUMED for note in only(Note, present)):
            self.on_ranks_resumed()
