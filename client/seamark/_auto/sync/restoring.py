"""Restores a list's outputs file by file. It replaces only the run's own versions, and otherwise keeps both."""

from __future__ import annotations

import contextlib
import os
import time
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from typing import NamedTuple

from msgspec.structs import replace

from seamark._auto.files import aside
from seamark._auto.files.writers.databases import COMPANIONS
from seamark._auto.sync import disks
from seamark._auto.sync.comparing import FileVersion, has_content, is_beginning_of, version_at
from seamark._auto.sync.ledger import Holdings, Restored
from seamark._auto.sync.lists import OutputEntry, OutputList, Shelf
from seamark._auto.sync.sending import LOGS, signature
from seamark._auto.sync.unpacking import Outcome, Unpacker, downloads, is_valid
from seamark._base.shortening import size_in_words
from seamark._worker.connection.notices import log_only, print_line, some, tell_user

MOST_VERSIONS = 8
LINE_EVERY = 10.0

Wanted = dict[str, tuple[OutputEntry, FileVersion]]


class FileKnowledge(NamedTuple):
    """What the run's record says of an absolute path.

    Attributes:
        is_log: whether the run only adds to the file's end.
        is_exclusive: whether the name is the run's alone. That of a table to which it only adds rows is not.
        may_be_open: whether a resume cuts, restores or writes the file again, so that a part of it does no harm.
    """

    is_log: Callable[[str], bool] = lambda path: False
    is_exclusive: Callable[[str], bool] = lambda path: False
    may_be_open: Callable[[str], bool] = lambda path: False


@dataclass
class Restorer:
    """Restores the entries of ``outputs`` from ``shelf``, and notes the results in ``held`` and ``restored``.

    Attributes:
        newest: the shelf's last list, which knows further versions of the run's files.
        written: the paths of the entries that this object has written.
        damaged: the files whose stored contents are missing or damaged.
    """

    shelf: Shelf
    working: str
    knowledge: FileKnowledge
    held: Holdings
    restored: Restored
    outputs: OutputList
    newest: OutputList
    written: list[str] = field(default_factory=list)
    damaged: list[str] = field(default_factory=list)
    _bytes: int = 0
    _printed_at: float = field(default_factory=time.monotonic)

    @property
    def host(self) -> int:
        """The host that has stored the outputs."""
        return self.shelf.host

    # --- comparing -----------------------------------------------------------------------------------------

    def compare(self, root: str, entries: Mapping[str, OutputEntry], *, is_at_home: bool = False) -> Wanted:
        """Notes the entries that this host has, and returns the others. It changes no file.

        Args:
            is_at_home: whether the run has written to this very directory since the list.
        """
        versions = {path: self._version_of(path, entry) for path, entry in entries.items()}
        wanted: Wanted = {}
        is_shared = is_at_home and disks.disk_of(self._absolute(root)).is_shared
        for path, entry in entries.items():
            version = versions[path]
            database = versions.get(_database_of(path), FileVersion.MISSING)
            if database is FileVersion.LATER or (version is FileVersion.MISSING and is_shared):
                # The job has merged this journal into its database, or has removed the file.
                continue
            if version is FileVersion.LATER or (is_at_home and version not in (FileVersion.SAME, FileVersion.MISSING)):
                self._hold(path, entry)
                self.held.unsent += [path] if entry.is_own else []
            elif version is FileVersion.SAME:
                self._hold(path, entry, is_same=True)
            else:
                wanted[path] = entry, version
        return wanted

    def _is_log(self, path: str, entry: OutputEntry) -> bool:
        return entry.is_open or path.endswith(LOGS) or self.knowledge.is_log(self._absolute(path))

    def _version_of(self, path: str, entry: OutputEntry) -> FileVersion:
        place = self._absolute(path)
        is_log = self._is_log(path, entry)
        if later := self.newest.entries.get(path):
            entry = replace(entry, earlier=(*entry.earlier, later.version))
        with contextlib.suppress(OSError):
            return version_at(place, entry, left=self.outputs.left.get(path, ""), is_log=is_log)
        return FileVersion.UNKNOWN

    def _hold(self, path: str, entry: OutputEntry, *, is_same: bool = False) -> None:
        """Notes that this host has an output. The machine before may be used again, and keeps this version."""
        if entry.version not in entry.earlier:
            entry = replace(entry, earlier=(*entry.earlier, entry.version)[-MOST_VERSIONS:])
        self.held.entries[path] = entry
        # The next list must not call a file open that nobody writes any more.
        if is_same and entry.kind == "file" and not entry.is_open:
            with contextlib.suppress(OSError):
                self.held.signatures[path] = signature(os.stat(self._absolute(path)))

    # --- writing -------------------------------------------------------------------------------------------

    def write(self, root: str, wanted: Wanted) -> None:
        """Writes a result of `compare`. Raises an OSError if the store or a disk fails."""
        if not wanted:
            return
        prefix = f"{root}/"
        base = os.path.realpath(self._absolute(root))
        beside: dict[str, str] = {}
        moved: list[str] = []

        def on_taken_name(relative: str, place: str, downloaded: str) -> Outcome:
            path = prefix + relative
            version = wanted[path][1] if path in wanted else FileVersion.UNKNOWN
            has_journal = any(os.path.lexists(place + ending) for ending in COMPANIONS)
            if not has_journal and (version is FileVersion.REPLACEABLE or is_beginning_of(place, downloaded)):
                aside.replace(place, downloaded)
                return "written"
            gives_way = self.knowledge.is_exclusive(self._absolute(path)) and not has_journal
            second = os.path.join(os.path.dirname(path), aside.keep_both(place, downloaded, gives_way=gives_way))
            if gives_way:
                moved.append(second)
                return "written"
            beside[path] = second
            return "in the way"

        unpacker = Unpacker(self.shelf, base, self._count, on_taken_name)
        first = {path: entry for path, (entry, _) in wanted.items() if _database_of(path) not in wanted}
        for path in [path for path, entry in first.items() if has_content(self._stored_version(path), entry)]:
            # An earlier resume has kept both.
            beside[path] = path + aside.STORED_VERSION
            del first[path]
        outcomes = unpacker.unpack({path.removeprefix(prefix): entry for path, entry in first.items()})
        # The journal of a database belongs beside the version that it was stored with.
        journals = {path: _name_of_journal(path, beside) for path in wanted if _database_of(path) in wanted}
        outcomes |= unpacker.unpack({new.removeprefix(prefix): wanted[path][0] for path, new in journals.items()})
        for path, (entry, _) in wanted.items():
            self._note(path, entry, outcomes.get(path.removeprefix(prefix)), beside)
        self._tell(base, [path for path in first if outcomes.get(path.removeprefix(prefix)) == "written"], wanted)
        self._name_both(moved, list(beside.values()))

    def go_back(self, root: str, entries: Mapping[str, OutputEntry]) -> None:
        """Writes the entries that ``newest`` has replaced or removed, after that list was restored.

        The setup code has run since, so a file that it has changed, removed or opened stays as it is. Logs are cut.
        """
        writers = disks.writers("", -1)
        are_open = writers.own | writers.others
        wanted: Wanted = {}
        for path, entry in entries.items():
            place = self._absolute(path)
            is_log = any(self._is_log(path, each) for each in (entry, self.newest.entries.get(path, entry)))
            if is_log or os.path.realpath(place) in are_open or _database_of(path):
                continue
            version = self._version_of(path, entry)
            is_removed = version is FileVersion.MISSING and path not in self.newest.entries
            if is_removed or version is FileVersion.REPLACEABLE:
                wanted[path] = entry, version
        self.write(root, wanted)

    def verify(self, wanted: Wanted) -> None:
        """Looks for damage in a result of `compare` that is written only later."""
        files = {path: entry for path, (entry, _) in wanted.items() if is_valid("file", entry)}
        chunks = downloads(self.shelf, list(files.values()))
        self.damaged += [path for path, entry in files.items() if sum(next(chunks) is None for _ in entry.chunks)]

    def take_back(self) -> None:
        """Deletes what this object has written, because the run resumes from another checkpoint."""
        for path in sorted(self.written, reverse=True):
            with contextlib.suppress(OSError):
                is_folder = self.outputs.entries[path].kind == "directory"
                aside.remove_stored_version(self._absolute(path), is_folder=is_folder)

    def remove_outdated(self, removed: Mapping[str, OutputEntry]) -> None:
        """Deletes the stored versions that this host still has of outputs which the script has removed elsewhere."""
        for path, entry in sorted(removed.items(), reverse=True):
            self.held.removed[path] = entry
            place = self._absolute(path)
            with contextlib.suppress(OSError):
                if entry.kind == "directory":
                    aside.remove_stored_version(place, is_folder=True)
                elif version_at(place, replace(entry, size=-1)) is FileVersion.REPLACEABLE:
                    aside.remove_stored_version(place)

    def _stored_version(self, path: str) -> str:
        place = self._absolute(path)
        return place + aside.STORED_VERSION if os.path.lexists(place) else ""

    def _note(self, path: str, entry: OutputEntry, outcome: Outcome | None, beside: Mapping[str, str]) -> None:
        held = self.held
        restored = self.restored
        if outcome in ("written", "equal"):
            self._hold(path, entry, is_same=True)
            self.written += [path] if outcome == "written" else []
            if entry.kind == "file":
                restored.sizes[path] = entry.size
        elif path in beside:
            self._hold(beside[path], entry, is_same=True)
            restored.not_continued.append(path)
            held.absent[path] = entry
        elif outcome is not None:
            held.absent[path] = entry
            if outcome == "damaged":
                self.damaged.append(path)
            elif outcome == "refused":
                restored.left_out.append(path)
            elif entry.kind != "directory":
                restored.in_the_way.append(path)

    def _tell(self, base: str, written: list[str], wanted: Wanted) -> None:
        count = sum(wanted[path][0].kind == "file" for path in written)
        if count and not self.damaged:
            log_only(f"restored {count:,} of the run's files in {base}, {size_in_words(self._bytes)}")
        self._bytes = 0

    def _name_both(self, moved: list[str], beside: list[str]) -> None:
        for paths, rest in (
            (moved, "The run continues with the stored ones. The others are"),
            (beside, "The run continues with this machine's, which may lack some of its rows. The stored ones are"),
        ):
            if shown := tuple(map(os.path.normpath, paths)):
                start = "this machine had other versions of some outputs than the stored ones, so both are kept"
                tell_user(f"{start}. {rest} {some(shown, ', ')}", shown)

    def _absolute(self, path: str) -> str:
        return os.path.normpath(os.path.join(self.working, path))

    def _count(self, size: int) -> None:
        self._bytes += size
        if time.monotonic() > self._printed_at + LINE_EVERY:
            self._printed_at = time.monotonic()
            print_line(f"restoring the run's files: {self._bytes / 1e6:,.0f} MB so far")


def _database_of(path: str) -> str:
    """Returns the SQLite database whose journal ``path`` would be, or an empty string."""
    return next((path.removesuffix(ending) for ending in COMPANIONS if path.endswith(ending)), "")


def _name_of_journal(path: str, beside: Mapping[str, str]) -> str:
    database = _database_of(path)
    return beside.get(database, database) + path.removeprefix(database)
