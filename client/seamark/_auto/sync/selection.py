"""Finds a host's outputs on its disks, and the changed files that are none.

It looks at each path for which `Ownership` has evidence, and at all in the output folders. Anywhere else it looks only
at a limited number of entries, so that a checkpoint costs the same beside a dataset of any size.
"""

from __future__ import annotations

import contextlib
import itertools
import os
import re
import stat
from collections import deque
from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass, field

from seamark._auto.files.journal import ancestors, outermost
from seamark._auto.record.names import DIRECTORY, is_below
from seamark._auto.sync.ownership import Ownership
from seamark._auto.sync.places import Barrier, Barriers, is_broad

OF_THE_USER = re.compile(
    r"\..*|.*(\.(py|pyi|sh|sbatch|ipynb|c|cc|cpp|cu|h|so)|~)|nohup\.out|slurm-.*\.out|seamark", re.DOTALL
)
"""The names of hidden files, code, terminal logs and Seamark's records, which nobody takes for lost outputs."""
SIGNS_OF_OTHERS = ("pyvenv.cfg", "conda-meta", "CACHEDIR.TAG")
"""The entries that make a folder an environment or a cache."""
LARGE_FOLDER = 200
MOST_ENTRIES, MOST_ENTRIES_AT_END = 5_000, 200_000
"""How many entries one search for changed files looks at."""

Period = tuple[float, float]


@dataclass
class FoundFiles:
    """The result of one look at a host's files.

    Attributes:
        outputs: the status of each file, folder and symlink that travels.
        strays: the files that have changed without any evidence that they are the run's.
        secrets, left_out: the run's files that stay behind as possible secrets, and for other names or places.
        unreadable: the run's paths that exist, or may, but can't be looked at.
    """

    outputs: dict[str, os.stat_result] = field(default_factory=dict)
    strays: list[str] = field(default_factory=list)
    secrets: set[str] = field(default_factory=set)
    left_out: set[str] = field(default_factory=set)
    unreadable: set[str] = field(default_factory=set)


@dataclass
class Selection:
    """One look at a host's files. All paths are absolute, and spelled as the script does.

    Attributes:
        roots: the directories with the run's files, each with whether these travel from this host.
        periods, strict_periods: the results of ``training_periods``, by this host's clock.
        clock_leads: by how many seconds the clock of a file server is ahead of that one, for each device.
        named: the output directories of trainers.
        script_folder: the folder of the script.
        states: the directories of Seamark that belong to this run.
        links: the symlinks that the last list has as such.
        in_the_way: the files of the user's that have the names of outputs.
        held_by_others: the files that processes outside of the job were seen writing.
        is_final: whether the script has ended.
    """

    ownership: Ownership
    barriers: Barriers
    working: str
    roots: Mapping[str, bool]
    periods: Sequence[Period]
    strict_periods: Sequence[Period]
    clock_leads: Mapping[int, float] = field(default_factory=dict)
    named: Collection[str] = ()
    script_folder: str = ""
    states: Collection[str] = ()
    links: Collection[str] = ()
    in_the_way: Collection[str] = ()
    held_by_others: Collection[str] = ()
    is_final: bool = False

    def find(self) -> FoundFiles:
        """Looks at the disks."""
        self._found = found = FoundFiles()
        self._walked: set[str] = set()
        ownership = self.ownership
        for path in ownership.written:
            self._take_seen(path, needs_change=path in self.in_the_way)
        for path in ownership.opened - ownership.written:
            self._take_seen(path, needs_change=True)
        # SQLite may write all changes to its log, and that is of no use without the database.
        for path, status in list(found.outputs.items()):
            if path.endswith("-wal") and status.st_size:
                self._take_seen(path.removesuffix("-wal"), needs_change=False)
        for path in self.barriers.included:
            self._take_seen(path, needs_change=False)
            self._take_all(path)
        folders = {path for path in (*ownership.own_folders(), *self.named) if self._may_be_output_folder(path)}
        self._take_output_folders(folders)
        for folder in outermost(folders - self._walked):
            for path, status in self._changed_files(folder):
                self._take(path, status)
        # Compiled code may be the only writer in a folder.
        self._take_output_folders(folders)
        for root in self.roots:
            if root == self.working or not is_broad(root, self.working):
                self._note_strays(root, folders)
        self._take_folders_above()
        return found

    def root_of(self, path: str) -> str:
        """Returns the innermost root that has ``path``, or an empty string."""
        return next((each for each in (path, *ancestors(path), "/") if each in self.roots), "")

    def travels(self, path: str) -> bool:
        """Whether a path is in a root whose files travel."""
        return self.roots.get(self.root_of(path), False)

    def barrier_of(self, path: str, *, is_folder: bool = False) -> Barrier | None:
        """Returns why a path stays behind, if it has to."""
        root = self.working if is_below(path, self.working) else self.root_of(path)
        return self.barriers.of(path, root, is_folder=is_folder)

    # --- the files with evidence ---------------------------------------------------------------------------

    def _take_seen(self, path: str, *, needs_change: bool) -> None:
        root = self.root_of(path)
        if root and not self.roots[root]:
            return
        try:
            status = self._status_of(path)
        except (FileNotFoundError, NotADirectoryError):
            return
        except OSError:
            if root and not needs_change:
                self._found.unreadable.add(path)
            return
        if needs_change and (not root or not self._has_changed(path, status) or self._is_in_cache(path, root)):
            return
        if root and (root == self.working or not is_broad(root, self.working) or self.barriers.is_included(path)):
            self._take(path, status, is_seen=True)
        elif not needs_change and self.roots.get(self.working) and _is_beside_home(path, self.working):
            self._found.left_out.add(path)

    def _status_of(self, path: str) -> os.stat_result:
        """Returns the status of a path of the run. The user may have moved it, and left a symlink."""
        status = os.lstat(path)
        is_moved = stat.S_ISLNK(status.st_mode) and path not in self.links and not self.ownership.has_made_link(path)
        if is_moved and (os.path.isfile(path) or path in self.roots):
            return os.stat(path)
        return status

    def _is_in_cache(self, path: str, root: str) -> bool:
        folders = itertools.takewhile(lambda folder: len(folder) > len(root), ancestors(path))
        return any(os.path.lexists(f"{folder}/{name}") for folder in folders for name in SIGNS_OF_OTHERS)

    def _take(self, path: str, status: os.stat_result, *, is_seen: bool = False) -> None:
        """Adds a path of the run to the outputs, or to those that are left out."""
        found = self._found
        is_link = stat.S_ISLNK(status.st_mode)
        is_folder = stat.S_ISDIR(status.st_mode)
        if not (is_link or is_folder or stat.S_ISREG(status.st_mode)) or self.ownership.is_second_name(path):
            return
        barrier = self.barrier_of(path, is_folder=is_folder)
        if barrier is Barrier.SECRET:
            found.secrets.add(path)
        elif barrier is Barrier.CACHE and is_seen:
            found.left_out.add(path)
        elif barrier is None and is_link and not self._stays_inside(path):
            if self.ownership.has_made_link(path):
                found.left_out.add(path)
        elif barrier is None and path not in self.roots:
            found.outputs.setdefault(path, status)

    def _stays_inside(self, link: str) -> bool:
        """Whether a symlink leads to a place in its own root. No other one is restored."""
        return is_below(os.path.realpath(link), os.path.realpath(self.root_of(link)))

    def _take_folders_above(self) -> None:
        outputs = self._found.outputs
        for path in list(outputs):
            for folder in ancestors(path):
                if folder in outputs or folder in self.roots:
                    break
                with contextlib.suppress(OSError):
                    outputs[folder] = os.stat(folder)

    # --- the output folders --------------------------------------------------------------------------------

    def _may_be_output_folder(self, path: str) -> bool:
        holds_script = bool(self.script_folder) and is_below(self.script_folder, path)
        is_made = path in self.ownership.made
        return self.travels(path) and not holds_script and (is_made or not is_broad(path, self.working))

    def _take_output_folders(self, folders: set[str]) -> None:
        found = self._found
        for folder in outermost(self.ownership.output_folders(folders, {*found.outputs, *found.secrets})):
            self._take_all(folder)

    def _take_all(self, folder: str) -> None:
        """Takes a folder with its whole content. It follows no symlink in it."""
        if folder in self._walked or not self.travels(folder):
            return
        self._walked.add(folder)
        try:
            status = os.stat(folder)
            with os.scandir(folder) as listing:
                entries = list(listing)
        except (FileNotFoundError, NotADirectoryError):
            return
        except OSError:
            self._found.unreadable.add(folder)
            return
        if not self.barriers.is_included(folder) and self._is_of_another(folder, entries):
            return
        self._take(folder, status)
        if self.barrier_of(folder, is_folder=True):
            return
        for entry in entries:
            path = entry.path
            with contextlib.suppress(OSError):
                if path in self.roots or entry.is_dir(follow_symlinks=False):
                    if path in self.roots or path in self.ownership.made or entry.stat().st_dev == status.st_dev:
                        self._take_all(path)
                elif path not in self._found.outputs and not self._is_kept_from_folder(path):
                    self._take(path, entry.stat(follow_symlinks=False))

    def _is_kept_from_folder(self, path: str) -> bool:
        """Whether a file is known not to be the run's, as the terminal's log is, although its folder is."""
        return path in self.in_the_way or (path in self.held_by_others and not self.barriers.is_included(path))

    def _is_of_another(self, folder: str, entries: Sequence[os.DirEntry[str]]) -> bool:
        """Whether a folder is an environment, a cache, or the output directory of another run."""
        if folder in self.roots or folder in self.ownership.made or folder in self.named:
            return any(entry.name in SIGNS_OF_OTHERS for entry in entries) and folder not in self.roots
        states = {os.path.realpath(entry.path) for entry in entries if entry.name.startswith(DIRECTORY)}
        is_of_other_run = bool(states) and states.isdisjoint(self.states)
        return is_of_other_run or any(entry.name in SIGNS_OF_OTHERS for entry in entries)

    # --- the changed files without evidence ----------------------------------------------------------------

    def _note_strays(self, root: str, folders: Collection[str]) -> None:
        for path, _ in self._changed_files(root, but=folders, spares_code=True):
            # SQLite keeps such a file only for the moment of a transaction.
            is_journal = path.removesuffix("-journal") in self._found.outputs
            if self.barrier_of(path) is None and not is_journal:
                self._found.strays.append(path)

    def _changed_files(
        self, top: str, but: Collection[str] = (), *, spares_code: bool = False
    ) -> Iterator[tuple[str, os.stat_result]]:
        """Yields the changed files below ``top`` that are no outputs yet. Changed folders are searched first."""
        room = MOST_ENTRIES_AT_END if self.is_final else MOST_ENTRIES
        waiting: deque[tuple[str, os.stat_result]] = deque()
        with contextlib.suppress(OSError):
            if self.travels(top) and top not in but and not self.barrier_of(top, is_folder=True):
                waiting.append((top, os.stat(top)))
        while waiting and room > 0:
            folder, status = waiting.popleft()
            entries = self._unknown_entries(folder, status, room)
            room -= 1 + len(entries)
            for entry in entries:
                if (spares_code and OF_THE_USER.fullmatch(entry.name)) or entry.path in but:
                    continue
                with contextlib.suppress(OSError):
                    inner = entry.stat(follow_symlinks=False)
                    has_changed = self._has_changed(entry.path, inner)
                    if not stat.S_ISDIR(inner.st_mode):
                        is_storable = stat.S_ISREG(inner.st_mode) or stat.S_ISLNK(inner.st_mode)
                        if has_changed and is_storable and not self._is_kept_from_folder(entry.path):
                            yield entry.path, inner
                    elif inner.st_dev == status.st_dev and not self.barrier_of(entry.path, is_folder=True):
                        (waiting.appendleft if has_changed else waiting.append)((entry.path, inner))

    def _unknown_entries(self, folder: str, status: os.stat_result, room: int) -> list[os.DirEntry[str]]:
        """Returns up to ``room`` entries of a folder for which nothing is decided yet."""
        # A dataset has too many files to look at each, and a new file would have changed its folder.
        is_sampled = not self._has_changed(folder, status)
        with contextlib.suppress(OSError), os.scandir(folder) as listing:
            unknown = (entry for entry in listing if not self._is_decided(entry))
            entries = list(itertools.islice(unknown, min(room, LARGE_FOLDER) if is_sampled else room))
            return [] if self._is_of_another(folder, entries) else entries
        return []

    def _is_decided(self, entry: os.DirEntry[str]) -> bool:
        path = entry.path
        is_output = path in self._found.outputs and not entry.is_dir(follow_symlinks=False)
        return is_output or path in self._walked or path in self.roots or path in self._found.unreadable

    def _has_changed(self, path: str, status: os.stat_result) -> bool:
        lead = self.clock_leads.get(status.st_dev, 0.0)
        periods = self.strict_periods if path in self.ownership.of_setup else self.periods
        return any(start <= status.st_mtime - lead <= end for start, end in periods)


def _is_beside_home(path: str, working: str) -> bool:
    """Whether a file is directly in the home directory or above the working one, and so is no temporary file."""
    folder = os.path.dirname(path)
    is_above = is_below(working, folder) and not is_broad(folder, os.path.expanduser("~"))
    return (is_above or folder == os.path.expanduser("~")) and not os.path.basename(path).startswith(".")
