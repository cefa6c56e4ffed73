"""Tells whether a host's disk is the one on which the run has computed its newest state.

A host that gets another disk says so in the run's record, before it writes any file there. So the disk has *stayed* if
a file that the run has created was changed on it between the two moves around that state.
"""

from __future__ import annotations

import contextlib
import math
import os
from collections import defaultdict
from collections.abc import Sequence

from seamark._auto.files.journal import Journal
from seamark._auto.files.series import CLOCK_TICK
from seamark._auto.record import directory
from seamark._auto.record.events import Event, Note, RunRecord, Wrote, only
from seamark._auto.record.names import is_below
from seamark._auto.sync.choice import period_on_one_disk
from seamark._auto.sync.order import OutputOrder
from seamark._auto.sync.places import Barriers

MOVED = "outputs have moved"
"""The name of the `Note` whose value is the index of a host that has got another disk."""


class FileWhereabouts:
    """What the ``earlier`` events of a run say about the travelling files of the host with the index ``host``.

    Args:
        ranks: the ranks of that host; None if it is the only one.
    """

    def __init__(
        self, record: RunRecord, earlier: list[Event], order: OutputOrder, host: int, ranks: range | None
    ) -> None:
        self._record = record
        self._earlier = earlier
        self._order = order
        self._host = host
        self._ranks = ranks
        self._journal = Journal(earlier, record.absolute)

    def files(self) -> dict[str, set[str]]:
        """Returns the files that the host's ranks have written in training, by the directory in which they travel."""
        journal = self._journal
        order = self._order
        barriers = Barriers(order.included, order.excluded, order.foreign)
        places = order.places(journal)
        roots = sorted(places, key=len, reverse=True)
        found = defaultdict[str, set[str]](set)
        for event in only(Wrote, self._earlier):
            path = self._record.absolute(event.path)
            is_own = self._ranks is None or event.rank in self._ranks
            if is_own and event.kind != "directory" and (journal.is_changed_after(path, 0) or journal.is_log(path)):
                root = next((each for each in roots if is_below(path, each)), "")
                if places.get(root) and not barriers.of(path, root):
                    found[root].add(path)
        return found

    def has_stayed(self, states: Sequence[str]) -> bool:
        """Returns whether the disk has stayed, given each training loop's state directory."""
        files = self.files()
        if not all(any(map(os.path.lexists, paths)) for paths in files.values()):
            return False
        # The hosts of a running job may have a snapshot in memory.
        is_running = any(event.job == self._record.job for event in self._earlier)
        saved_at = math.inf if is_running else max(map(directory.saved_at, states))
        moves = [note.at for note in only(Note, self._earlier) if (note.name, note.value) == (MOVED, self._host)]
        start, end = period_on_one_disk(moves, saved_at)
        created = (path for paths in files.values() for path in paths if self._journal.first[path].is_new)
        return any(start - CLOCK_TICK <= _changed_at(path) < end - CLOCK_TICK for path in created)

    def note_move(self) -> None:
        """Records that the host has another disk than before."""
        self._record.add(Note(MOVED, self._host), uploads=False)
        self._record.flush(syncs=True)


def _changed_at(path: str) -> float:
    """Returns when a file was last changed on this disk, which no copy preserves; NaN if there is none."""
    with contextlib.suppress(OSError):
        return os.lstat(path).st_ctime
    return math.nan
