"""Gathers the evidence about a host's files, has them selected, and says which of them stay behind."""

from __future__ import annotations

import glob
import os
from collections import Counter
from collections.abc import Collection, Iterable, Iterator

from seamark._auto.files.aside import Aside
from seamark._auto.files.journal import Journal, ancestors
from seamark._auto.files.log_copies import copies_with_inodes
from seamark._auto.files.spelling import respelled
from seamark._auto.record import names
from seamark._auto.record.events import RunRecord
from seamark._auto.sync import disks
from seamark._auto.sync.ledger import Holdings, Ledger, Mark, training_periods
from seamark._auto.sync.order import OutputOrder
from seamark._auto.sync.ownership import Ownership
from seamark._auto.sync.places import Barrier, Barriers, is_forbidden
from seamark._auto.sync.selection import Selection
from seamark._base.exceptions import RestartAbort
from seamark._objects.store import BucketUnreachableError, StoreError, is_unreachable
from seamark._worker.connection.notices import some

MOST_NOTES = 6
"""How often a job names files that stay behind, before its end."""
CURE = "--include-output PATH stores one"
STRAYS = "these files have changed, but are not stored, because the job was not seen to write them: {}. " + CURE
SECRETS = "these files of the run may hold secrets, so they are not stored: {}. --include-output FILE stores one"
LEFT_OUT = "these files of the run are not stored, because of their names or places: {}. " + CURE
OF_SETUP = "only the setup code has written these files, so they are not stored: {}. " + CURE
AT_END = "the run has ended, and "


class Survey:
    """One look at a host's files, whose evidence it adds to ``held``. Raises an OSError if the record can't be read.

    Args:
        record: that of an earlier look. Then only this host's new events are read, and the run's directory is not.

    Attributes:
        events: those of the run's record.
        findings: the outputs, and the files that stay behind, by their absolute paths.
        moved: where the outputs are that a restart has moved aside until it resumes.
        roots: the directories whose outputs this host sends.
    """

    def __init__(
        self, order: OutputOrder, ledger: Ledger, held: Holdings, *, is_final: bool, record: RunRecord | None = None
    ) -> None:
        self._order = order
        self._ledger = ledger
        self._held = held
        self._is_final = is_final
        self.record = record or RunRecord(order.roots, order.program, ledger.memory, order.record)
        self.record.places = [order.directory]
        try:
            events = self.record.read(only_host=record is not None)
        except RestartAbort as error:
            kind = BucketUnreachableError if is_unreachable(error) else StoreError
            raise kind(error.reason) from None
        self.events = [each for each in events if each.program == order.program]
        self.journal = Journal(self.events, self.record.absolute)
        sightings, held.sightings.offset = ledger.write_log.read(held.sightings.offset)
        held.sightings.add(sightings)
        places = order.places(self.journal, held.sightings.written, [*map(self.absolute, held.roots)])
        self.roots = [path for path, travels in places.items() if travels]
        self._links = {real: path for path in places if (real := os.path.realpath(path)) != path}
        self._note_open_files()
        known = [*(path for path, entry in held.entries.items() if entry.is_own), *held.unsent]
        self.ownership = Ownership(self.journal, held.sightings, map(self.absolute, known))
        self._selection = self._selection_for(places, ledger)
        self._logs = set(filter(self._selection.travels, self.journal.marks["log"] | self.journal.marks["table"]))
        self._copies = copies_with_inodes(self._logs)
        self.findings = self._selection.find()
        is_in_setup = not max(ledger.marks(), default=Mark(0, trains=True, at=0.0)).trains
        self.moved = self._moved_aside() if is_in_setup else {}
        self.findings.outputs |= {path: os.lstat(kept) for path, kept in self.moved.items()}

    def again(self) -> Survey:
        """Takes another look."""
        record = None if self._order.sends_for_others else self.record
        return Survey(self._order, self._ledger, self._held, is_final=self._is_final, record=record)

    def rotated_since(self) -> set[str]:
        """Returns the copies of logs that rotation has made, moved or deleted since this look began."""
        paths = (path for path, _ in self._copies ^ copies_with_inodes(self._logs))
        return {self.portable(path) for path in paths if self._selection.barrier_of(path) is None}

    def portable(self, path: str) -> str:
        """Returns a path as lists have it."""
        return names.portable(path, {".": self._order.working.rstrip("/")}).rstrip("/")

    def absolute(self, path: str) -> str:
        """Undoes `portable`."""
        return names.absolute(path, {".": self._order.working.rstrip("/")}) or "/"

    def is_still_wanted(self, path: str) -> bool:
        """Whether a stored output that this look has not found stays stored: unless it is gone, or excluded now."""
        if self._selection.barrier_of(path) is Barrier.UNWANTED or not self._selection.travels(path):
            return False
        try:
            os.lstat(path)
        except (FileNotFoundError, NotADirectoryError):
            return False
        except OSError:
            # A disk that fails has not deleted anything.
            return True
        return True

    def _note_open_files(self) -> None:
        writers = disks.writers(self._order.seed, self._order.keeper)
        own, others = (self._inside(paths) for paths in (writers.own - writers.others, writers.others))
        self._held.sightings.add(("opened", path) for path in sorted(own))
        self._held.foreign |= others

    def _inside(self, real_paths: Iterable[str]) -> set[str]:
        paths = (respelled(path, self._links) for path in real_paths)
        return {path for path in paths if any(names.is_below(path, root) for root in self.roots)}

    def _selection_for(self, places: dict[str, bool], ledger: Ledger) -> Selection:
        order = self._order
        held = self._held
        foreign = {respelled(path, self._links) for path in order.foreign}
        return Selection(
            self.ownership,
            Barriers(_expanded(order.included), order.excluded, foreign, order.caches),
            order.working,
            places,
            training_periods(ledger.marks()),
            training_periods(ledger.marks(), is_strict=True),
            clock_leads=disks.clock_leads(self.roots),
            named=order.named,
            script_folder=order.script_folder,
            states={order.directory, *order.states},
            links={self.absolute(path) for path, entry in held.entries.items() if entry.kind == "link"},
            in_the_way=set(map(self.absolute, held.absent)),
            held_by_others=held.foreign,
            is_final=self._is_final,
        )

    def _moved_aside(self) -> dict[str, str]:
        aside = Aside(self.record)
        paths = (path for path in (*self.ownership.written, *self.journal.first) if self._selection.travels(path))
        return {path: str(aside.file_of(piece)) for path, piece in aside.waiting(paths).items()}

    # --- what stays behind ---------------------------------------------------------------------------------

    def notes(self) -> Iterator[str]:
        """Yields the sentences about the files that stay behind: each kind of file once, and all at the end."""
        findings = self.findings
        for text, paths in (STRAYS, findings.strays), (SECRETS, findings.secrets), (LEFT_OUT, findings.left_out):
            shown = self._shown(paths)
            if self._is_final and shown:
                yield AT_END + text.format(some(shown, ", "))
            elif news := self._news(shown):
                yield text.format(some(news, ", "))
        if self._is_final and (shown := self._shown(self._only_of_setup())):
            yield OF_SETUP.format(some(shown, ", "))

    def _news(self, shown: list[str]) -> list[str]:
        held = self._held
        news = [path for path in shown if names.pattern_of(path) not in held.told]
        if not news or held.notes >= MOST_NOTES:
            return []
        held.notes += 1
        held.told.update(map(names.pattern_of, news))
        return news

    def _only_of_setup(self) -> list[str]:
        findings = self.findings
        paths = self.ownership.of_setup - findings.outputs.keys() - findings.secrets - findings.left_out
        paths = {path for path in paths if self._selection.travels(path) and os.path.lexists(path)}
        return [path for path in paths if self._selection.barrier_of(path) in (None, Barrier.SECRET)]

    def _shown(self, paths: Collection[str]) -> list[str]:
        """Returns short names for files. A folder without outputs stands for several files in it."""

        def outermost_folder(path: str) -> str:
            folders = [each for each in ancestors(path) if each not in self.findings.outputs]
            inside = [each for each in folders if each not in self.roots and self._selection.root_of(each)]
            return f"{inside[-1]}/" if inside else path

        folders = {path: outermost_folder(path) for path in paths}
        counts = Counter(folders.values())
        shown = {folder if counts[folder] > 1 else path for path, folder in folders.items()}
        return sorted(path.removeprefix(f"{self._order.working}/") for path in shown)


def _expanded(included: Iterable[str]) -> list[str]:
    """Returns the user's paths, with the matches of each pattern. Only its own name includes a possible secret."""
    paths = []
    for each in included:
        matches = [] if os.path.lexists(each) else glob.glob(each)
        paths += [each, *(path for path in matches if not is_forbidden(os.path.basename(path), is_folder=False))]
    return paths
