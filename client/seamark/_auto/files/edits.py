"""Finds out whether the user has edited a run to start from one of the script's own checkpoints.

These are normally hidden from the setup code, because Seamark's state is newer. But a user who names one in the
configuration, or who deletes the later ones, wants to go back.
"""

from __future__ import annotations

import contextlib
import itertools
import os
from collections import defaultdict
from collections.abc import Collection

from seamark._auto.files.journal import Journal, ancestors
from seamark._auto.record.fingerprint import ARGUMENTS, RunFingerprint, Sources, differing, mention_of
from seamark._auto.record.names import pattern_of

NAMED = "checkpoints that an edit names"
"""The name of the `Note` with the paths that stay visible to the setup code."""


class Edits:
    """Compares the sources that this process reads with the ``earlier`` fingerprints of the run, the oldest first.

    Attributes:
        named: the checkpoints, or the directories that hold them, that the latest edit has named.
        loaded: those of them that the script has opened.
    """

    def __init__(self, earlier: list[RunFingerprint], sources: Sources, journal: Journal) -> None:
        self._earlier, self._sources, self._journal = earlier, sources, journal
        self._checkpoints = [path for path, each in journal.first.items() if each.kind == "checkpoint" and each.stage]
        self.named, self.loaded = set[str](), set[str]()

    @property
    def is_new(self) -> bool:
        """Whether a source or configuration file has changed since the run's last start."""
        return any(map(self._differs_from, self._earlier[-1:]))

    @property
    def has_any(self) -> bool:
        """Whether such a file differs from that of any earlier start, whose snapshot may still be restored."""
        return any(map(self._differs_from, self._earlier))

    def after_source(self) -> set[str]:
        """Returns the paths that have to be visible, now that the script has read another source."""
        before = self._earlier[-1].mentions if self._earlier else None
        if before is None or not self.is_new or not (new := self._sources.mentions.difference(before)):
            return set()
        places = {each for path in self._checkpoints for each in (path, *ancestors(path)) if self._journal.has(each)}
        self.named |= {path for path in places if mention_of(os.path.basename(path)) in new}
        return self.visible()

    def before_open(self, path: str) -> set[str]:
        """Returns the paths that have to be visible, now that the setup code opens ``path``."""
        if self._earlier and self._journal.has(path) and self.is_new and path in self._checkpoints:
            # A name that the script has always had is an attempt at loading, such as one in a try statement.
            is_usual = mention_of(os.path.basename(path)) in (self._earlier[-1].mentions or ())
            if not is_usual and self.named.isdisjoint(ancestors(path)):
                self.named.add(path)
        self.loaded |= self.named.intersection((path, *ancestors(path)))
        return self.visible()

    def has_loaded_older(self) -> bool:
        """Whether the script has loaded a named checkpoint, and not the newest one that it has written."""
        times = {}
        for path in self._checkpoints if self.loaded else ():
            with contextlib.suppress(OSError):
                if self._journal.first[path].is_of_loop:
                    times[path] = os.path.getmtime(path)
        return bool(times) and not _is_within(max(times, key=times.__getitem__), self.loaded)

    def deleted_checkpoints(self) -> list[str]:
        """Returns rank 0's latest checkpoints of a numbered series, if they are gone and an earlier one is not."""
        series = defaultdict[int, list[str]](list)
        for path in self._checkpoints:
            if (first := self._journal.first[path]).is_of_loop and not first.rank:
                series[pattern_of(path)].append(path)
        for paths in series.values():
            gone = list(itertools.takewhile(lambda path: not os.path.lexists(path), reversed(paths)))
            if 0 < len(gone) < len(paths):
                return gone[::-1]
        return []

    def visible(self) -> set[str]:
        """Returns the named paths, and the outputs in them."""
        return self.named and self.named | {path for path in self._journal.first if _is_within(path, self.named)}

    def _differs_from(self, earlier: RunFingerprint) -> bool:
        return any(name != ARGUMENTS for name in differing(earlier.sources, self._sources.checksums))


def _is_within(path: str, places: Collection[str]) -> bool:
    return any(each in places for each in (path, *ancestors(path)))
