"""Decides from evidence which paths are the run's. This module is pure.

A file is the run's if the job's processes were seen to write it, or if it is in an *output folder*: one that the run
has made and writes to after its setup, or that the user has named.
"""

from __future__ import annotations

import os
from collections import defaultdict
from collections.abc import Collection, Iterable

import msgspec

from seamark._auto.files.journal import Journal, ancestors
from seamark._auto.files.write_log import Sighting
from seamark._auto.record.names import pattern_of

MOST_OPENED = 2_000


class Sightings(msgspec.Struct):
    """What a host's write log has said so far, as far as the lists of outputs don't say it.

    Attributes:
        offset: how much of the log was read.
        written: the files that were written since the last list.
        opened: the files that count as written once they change, the oldest first.
        appended, links: the files to which the job has only appended of late, and the symlinks that it has made.
        made, made_in_setup: the folders that it has made after its setup code, and in that.
    """

    offset: int = 0
    written: set[str] = set()
    opened: list[str] = []
    appended: set[str] = set()
    links: set[str] = set()
    made: set[str] = set()
    made_in_setup: set[str] = set()

    def add(self, sightings: Iterable[tuple[Sighting, str]]) -> None:
        """Takes note of further sightings."""
        for sighting, path in sightings:
            if sighting == "made":
                self.made.add(path)
            elif sighting == "made in setup":
                self.made_in_setup.add(path)
            elif sighting == "opened":
                self.opened.append(path)
            elif sighting == "linked":
                self.links.add(path)
            else:
                self.written.add(path)
                self.links.discard(path)
                (self.appended.add if sighting == "appended" else self.appended.discard)(path)
        self.opened = list(dict.fromkeys(reversed(self.opened)))[:MOST_OPENED][::-1]

    def settle(self, outputs: Collection[str]) -> None:
        """Forgets what a new list with these ``outputs`` says, and what is gone."""
        # A hook may note a file just before it is created.
        self.opened = [path for path in (*self.opened, *self.written) if path not in outputs]
        self.written = set()
        for paths in (self.appended, self.made):
            paths.intersection_update(outputs)


class Ownership:
    """The evidence about a host's files. All paths are absolute.

    Args:
        known: the paths that an earlier list has found to be the run's.

    Attributes:
        written: the paths that the job was seen to write after its setup code.
        opened: the files that are the run's if they have changed since that.
        of_setup: the files that the script's setup code has written.
        inputs: those of them that it has read again, such as downloads.
        made: the folders that the run has made.
    """

    def __init__(self, journal: Journal, sightings: Sightings, known: Iterable[str] = ()) -> None:
        self._journal = journal
        self._sightings = sightings
        self.written = {*known, *sightings.written}
        self.of_setup: set[str] = set()
        self.made = sightings.made | sightings.made_in_setup
        self._made_later = set(sightings.made)
        for path, each in journal.first.items():
            if each.kind == "directory" and each.is_new:
                self.made.add(path)
                if each.stage:
                    self._made_later.add(path)
            elif each.kind not in ("directory", "link"):
                (self.written if self._is_written_in_training(path) else self.of_setup).add(path)
        self.inputs = self.of_setup & journal.marks["input"]
        self.opened = (self.of_setup - self.inputs) | set(sightings.opened) | sightings.links

    def _is_written_in_training(self, path: str) -> bool:
        first = self._journal.first[path]
        # The record counts each text file that was appended to as one of the next stage.
        is_doubtful = not first.stage and first.kind == "text" and not self._journal.is_log(path)
        return self._journal.is_changed_after(path, 0) and not is_doubtful

    def is_second_name(self, path: str) -> bool:
        """Whether a path is a symlink that Seamark has made to an earlier output."""
        first = self._journal.first.get(path)
        return first is not None and first.kind == "link"

    def has_made_link(self, path: str) -> bool:
        """Whether the job has made the symlink ``path``."""
        return path in self._sightings.links

    def is_log(self, path: str) -> bool:
        """Whether the job only adds to the end of a file."""
        return self._journal.is_log(path) or path in self._sightings.appended

    def own_folders(self) -> set[str]:
        """Returns the folders that the run has made for itself.

        A folder such as ``runs``, which it has made only to hold its ``runs/3``, will also get those of other runs.
        """
        inner = defaultdict[str, set[int]](set)
        for path in self.made - self._made_later:
            inner[os.path.dirname(path)].add(pattern_of(path))
        files = (self.written | self.of_setup) - self.made - self._sightings.links
        holders = {path for path, patterns in inner.items() if len(patterns) == 1} - set(map(os.path.dirname, files))
        return self.made - (holders - set(map(os.path.dirname, self._made_later)))

    def output_folders(self, folders: Iterable[str], outputs: Iterable[str]) -> set[str]:
        """Returns those of the run's ``folders`` whose whole content is the run's, given the ``outputs`` so far.

        In one that also has a download of the setup code, only the changed files are.
        """
        # Many files share few folders.
        parents = {path.rpartition(os.sep)[0] for path in outputs}
        written_to = parents.union(*map(ancestors, parents), self._made_later)
        with_inputs = {folder for path in self.inputs for folder in ancestors(path)}
        return self.made.intersection(folders) & written_to - with_inputs
