"""Completes a run whose script has ended without an error. The job's last rank orders its ``closing``."""

from __future__ import annotations

import contextlib
import os
import time
from collections.abc import Iterable, Sequence
from dataclasses import dataclass

from seamark._auto.files.aside import remove_link
from seamark._auto.files.journal import Journal, ancestors
from seamark._auto.files.outputs import Outputs
from seamark._auto.record import directory, finished
from seamark._auto.record.events import Note, RunRecord, TrainingStarted, latest_trainings, only
from seamark._auto.record.parent import DEAD_END
from seamark._auto.record.stored_records import has_peers
from seamark._auto.run.closing import ClosingOrder, close_after_success
from seamark._auto.run.ending import ENDED, Ending
from seamark._auto.sync.disks import disk_of
from seamark._auto.sync.of_run import Travel
from seamark._base.shown_paths import shown_path
from seamark._worker.connection.notices import some, tell_detail
from seamark._worker.host import launched
from seamark._worker.host.host_memory import HostMemory

EXIT_PATIENCE = 5.0
RANKS, FINISHED = "ranks on the host", "finished"
"""The names of the `Note` events for a host's rank count, and a finished rank."""


@dataclass
class Finishing:
    """This process's part in the end of the run in the directory ``run``. ``memory`` is the job's."""

    run: str
    record: RunRecord
    outputs: Outputs
    travel: Travel | None
    ending: Ending
    memory: HostMemory | None

    def name_links(self, argv: Sequence[str]) -> list[str]:
        """Tells the user which of this process's symlinks go at the end, and returns them."""
        # The shell script that has chosen a name may go on to use it.
        named = {os.path.abspath(word.rpartition("=")[2]) for word in argv[1:]}
        named |= {parent for path in named for parent in ancestors(path)}
        links = [path for path in self.outputs.links if path not in named]
        # With a dated log per rank, a large job would use up its notes, and leave no room for warnings.
        shared = [link for link in links if os.path.isdir(link) or not self.record.rank]
        if first := tuple(dict.fromkeys(shown_path(self.outputs.links[link]) for link in shared)):
            tell_detail(f"the run keeps its output under the names from before the restart: {some(first, ', ')}")
        return links

    def end_rank(self, trainings: Sequence[TrainingStarted], links: list[str], *, may_start_ranks: bool) -> None:
        """Stores this rank's part of the end, and completes the run if all other ranks have done so."""
        if self.ending.is_kept:
            self.ending.store_own_part(self.run, self.record, self.travel)
        self.record.wait_for_uploads()
        self.record.add(Note(FINISHED, links), uploads=False)
        if has_peers():
            self.record.flush(syncs=True)
            self._remove_links_of_host()
        if not self._is_last_rank(waits=may_start_ranks):
            return
        self.outputs.finish(is_last_rank=True)
        remove_links(self.record, self._links_at_end(self._present(FINISHED)))
        order = self._order(trainings, is_kept=self.ending.is_kept)
        order.step = self.ending.step
        if order.is_kept:
            order.is_kept = self.ending.store_outputs(order.run, order.states, self.travel)
        self.record.add(Note(finished.ENDED_RUN), uploads=False)
        self.record.flush(syncs=True)
        if launched.is_below_launcher():
            # A later trainer of the command may have the same output directory, and must not resume this state.
            with contextlib.suppress(OSError):
                for state in filter(directory.exists, order.states_elsewhere):
                    finished.mark(state)
        close_after_success(order, self.memory)

    def close_as_recorded(self, *, is_kept: bool) -> None:
        """Orders the closing of a run in which this process has trained nothing that Seamark protects."""
        order = self._order(latest_trainings(self.record.read()), is_kept=is_kept)
        close_after_success(order, self.memory)

    def _order(self, trainings: Sequence[TrainingStarted], *, is_kept: bool) -> ClosingOrder:
        states = dict.fromkeys(self.record.absolute(each.directory) for each in trainings)
        notes = {note.name for note in only(Note, self.record.read())}
        dead_ends = [each.number for each in trainings if f"{DEAD_END} {each.number}" in notes]
        roots = dict(self.record.roots)
        return ClosingOrder(self.run, self.record.job, list(states), roots, is_kept, dead_ends=dead_ends)

    def _is_last_rank(self, *, waits: bool) -> bool:
        # In Lightning, rank 0 has started the others, and they may be killed when it exits.
        end = time.monotonic() + EXIT_PATIENCE
        while len(done := self._present(FINISHED)) < sum(note.value for note in self._present(RANKS)):
            if not waits:
                return False
            if len(self._present(ENDED)) > len(done):
                # That rank is uploading, and ends the job if that fails.
                end = time.monotonic() + EXIT_PATIENCE
            if time.monotonic() > end:
                break
            time.sleep(0.05)
        return True

    def _links_at_end(self, finished_ranks: list[Note]) -> list[str]:
        earlier = [path for path, first in self.outputs.journal.first.items() if first.kind == "link"]
        return [*earlier, *(path for note in finished_ranks for path in note.value)]

    def _remove_links_of_host(self) -> None:
        """Removes the links on this host's own disks once its ranks have finished. The job's last rank can't."""
        ranks = launched.ranks_of_host(self.record.rank)
        done = [note for note in self._present(FINISHED) if note.rank in ranks]
        if len(done) == len(ranks):
            remove_links(self.record, (link for link in self._links_at_end(done) if not disk_of(link).is_shared))

    def _present(self, name: str) -> list[Note]:
        return present_notes(self.record, name)


def present_notes(record: RunRecord, name: str) -> list[Note]:
    """Returns the notes called ``name`` that the current attempt has recorded."""
    return [note for note in only(Note, record.read()) if note.name == name and record.is_present(note)]


def remove_links(record: RunRecord, links: Iterable[str]) -> None:
    """Removes Seamark's symlinks, and the directories that the script created only to hold them."""
    for link in filter(os.path.islink, links):
        with contextlib.suppress(OSError):
            remove_link(link)
            made = Journal(record.read(only_host=True), record.absolute).first
            for parent in filter(made.__contains__, ancestors(link)):
                os.rmdir(parent)
