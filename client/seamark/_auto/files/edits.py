"""Finds out whether the script is told to load one of its own checkpoints.

These are normally hidden from the setup code, because Seamark's state is newer. But a user who names one in the
configuration, or who deletes the later ones, wants to go back. And a scheduler may pass one to a requeued script,
which would fail without it.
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
        told: the checkpoints that the script opens without an edit, and has never tried to open before they existed.
    """

    def __init__(self, earlier: list[RunFingerprint], sources: Sources, journal: Journal) -> None:
        self._earlier, self._sources, self._journal = earlier, sources, journal
        self._checkpoints = [path for path, each in journal.first.items() if each.kind == "checkpoint" and each.stage]
        self.named, self.loaded = set[str](), set[str]()
        self.told = set[str]()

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
        is_checkpoint = self._earlier and self._journal.has(path) and path in self._checkpoints
        if is_checkpoint and self.named.isdisjoint(ancestors(path)) and not self._is_only_tried(path):
            (self.named if self.is_new or self._has_new_variables() else self.told).add(path)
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
        """Returns the paths that the script is told to load, and the outputs in them."""
        inside = {path for path in self._journal.first if _is_within(path, self.named)} if self.named else set()
        return self.named | self.told | inside

    def _is_only_tried(self, path: str) -> bool:
        """Whether the script opens ``path`` in case it exists, as in a try statement."""
        name = os.path.basename(path)
        if any(each.missed is None for each in self._earlier):
            return not self.is_new or mention_of(name) in (self._earlier[-1].mentions or ())
        return any(pattern_of(name) in (each.missed or ()) for each in self._earlier)

    def _has_new_variables(self) -> bool:
        return bool(differing(self._earlier[-1].variables, self._sources.variables(self._earlier[-1])))

    def _differs_from(self, earlier: RunFingerprint) -> bool:
        return any(name != ARGUMENTS for name in differing(earlier.sources, self._sources.checksums))


def _is_within(path: str, places: Collection[str]) -> bool:
    return any(each in places for each in (path, *ancestors(path)))
