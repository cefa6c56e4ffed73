"""Finds the copies that rotation has made of a log, and takes rotations back."""

from __future__ import annotations

import contextlib
import io
import os
import re
import socket
import time
from collections.abc import Callable, Collection, Iterator
from pathlib import Path
from typing import NamedTuple

from seamark._auto.files.aside import BLOCK, Aside, fill
from seamark._auto.files.journal import CLOCK_SLACK, Journal
from seamark._auto.files.listings import Listings
from seamark._auto.record.events import Note, RunRecord, only
from seamark._auto.record.names import DIRECTORY, checksum
from seamark._base import files

COPY = re.compile(r"(.+)\.(\d[-_\d]*)(\.[a-z]+)??(\.(?:gz|bz2|xz|zst|zip))?")
SHIFTS_COPIES = "shifts copies"
"""The name of the `Note` with a log whose copies get the next number at each rotation."""
MOST_DELETED, MOST_DELETED_BYTES = 64, 64 << 20
"""The limits on the deleted copies that are kept of a log. The latest one is kept whatever its size."""


class CopyName(NamedTuple):
    """The parts of a path such as ``a.log.1``, ``a.1.log`` or ``a.log.2027-01-31.gz``."""

    stem: str
    tag: str
    suffix: str
    compression: str

    @property
    def log(self) -> str:
        """The log of which the path would be a copy."""
        return self.stem + self.suffix

    @property
    def path(self) -> str:
        """The whole path."""
        return f"{self.stem}.{self.tag}{self.suffix}{self.compression}"

    @property
    def number(self) -> int | None:
        """The copy's number, or None if it has a date."""
        return int(self.tag) if self.tag.isdecimal() and len(self.tag) < len("YYMMDD") else None


def parsed(path: str) -> CopyName:
    """Returns the parts of a path. They are empty if it can't be the copy of a log."""
    found = COPY.fullmatch(path)
    return CopyName(*found.groups("")) if found else CopyName("", "", "", "")


def copies_with_inodes(logs: Collection[str]) -> set[tuple[str, int]]:
    """Returns the path and the inode of each copy of ``logs``. Every rotation changes the result."""
    copies: set[tuple[str, int]] = set()
    for folder in set(map(os.path.dirname, logs)):
        with contextlib.suppress(OSError), os.scandir(folder) as entries:
            copies.update((each.path, each.inode()) for each in entries if parsed(each.path).log in logs)
    return copies


class LogCopies:
    """The rotated parts of this process's logs.

    A copy that rotation deletes gets a hard link, because it may be the part that was open at a snapshot.
    """

    def __init__(self, record: RunRecord, journal: Journal, aside: Aside) -> None:
        self._record = record
        self._journal = journal
        self._aside = aside
        self.listings = Listings()
        self._noted: set[str] = set()
        self._with_links: set[str] = set()

    def before_shift(self, log: str) -> None:
        """Notes that the script gives a copy of ``log`` the next number."""
        if log not in self._noted:
            self._noted.add(log)
            self._record.add(Note(SHIFTS_COPIES, self._record.portable(log)))

    def before_deletion(self, log: str, copy: str) -> None:
        """Keeps a copy that the script is about to remove or replace, if it can be linked."""
        for prefix in self._prefixes(log):
            if files.try_link(copy, f"{prefix}{time.time_ns()}"):
                break
        self.listings.forget()
        self._with_links.add(log)
        total = 0
        for count, link in enumerate(self._links(log)):
            with contextlib.suppress(OSError):
                total += os.path.getsize(link)
                if count >= MOST_DELETED or (count and total > MOST_DELETED_BYTES):
                    os.unlink(link)

    def finish(self) -> None:
        """Removes the links to deleted copies."""
        rotated = {parsed(path).log for path, each in self._journal.first.items() if each.is_renamed}
        for log in self._with_links | set(filter(self._journal.is_log, rotated)):
            for link in self._links(log):
                with contextlib.suppress(OSError):
                    os.unlink(link)

    def to_cut(self, log: str, moment: float) -> list[str]:
        """Returns the uncompressed copies, also deleted ones, that may have lines from after ``moment``."""
        paths = [each.path for each in self._of(log) if not each.compression]
        return [path for path in (*paths, *(self._links(log) if paths else ())) if _is_changed_after(path, moment)]

    def has_compressed_lines(self, log: str, moment: float) -> bool:
        """Whether rotation has compressed a part of a log after ``moment``."""
        return any(each.compression and os.path.getmtime(each.path) > moment for each in self._of(log))

    def remove_compressed(self, log: str) -> None:
        """Moves aside the compressed copies that the run has made."""
        for each in self._of(log):
            if each.compression and self._journal.first[each.path].is_new:
                self._aside.remove(each.path)

    def rotate_back(self, log: str, is_wanted: Callable[[str], bool]) -> bool:
        """Moves a copy back into ``log``, which may be open. Returns whether there was one. Call it after the cut.

        Args:
            is_wanted: whether a file is the part that was open at the moment to which the log goes back.
        """
        copies = self._numbered(log)
        part = next(filter(is_wanted, (*copies, *self._links(log))), None)
        if part is None:
            return False
        place = copies.index(part) if part in copies else len(copies)
        # The cut has left only the lines of other writers in the later parts.
        later = copies[:place][::-1] if self._is_shifted(log) else []
        rest = b"".join(Path(each).read_bytes() for each in (*later, log) if os.path.exists(each))
        self._aside.before_change(log)
        with io.FileIO(part) as file:
            fill(log, _followed_by(file, rest))
        for each in (part, *later):
            self._aside.before_change(each)
            os.unlink(each)
        self._renumber(copies[place + 1 :])
        return True

    def close_gaps(self, log: str, moment: float) -> None:
        """Renumbers the copies that rotation has shifted after ``moment``, to make room for parts that are gone."""
        copies = self._numbered(log)
        if any(_is_changed_after(each, moment) for each in copies) and self._is_shifted(log):
            self._renumber(copies)

    def _numbered(self, log: str) -> list[str]:
        """Returns the uncompressed copies with numbers in their order, except those that the script has written."""
        first = self._journal.first
        copies = (each for each in self._of(log) if each.number is not None and not each.compression)
        ordered = (each.path for each in sorted(copies, key=lambda each: each.number or 0))
        return [path for path in ordered if path not in first or first[path].is_renamed]

    def _renumber(self, copies: list[str]) -> None:
        for number, copy in enumerate(copies, 1):
            if not os.path.lexists(path := parsed(copy)._replace(tag=str(number)).path):
                self._aside.before_change(copy)
                os.rename(copy, path)
                self.listings.forget()

    def _is_shifted(self, log: str) -> bool:
        wanted = SHIFTS_COPIES, self._record.portable(log)
        return any((note.name, note.value) == wanted for note in only(Note, self._record.read()))

    def _of(self, log: str) -> list[CopyName]:
        def is_copy(name: CopyName) -> bool:
            first = self._journal.first.get(name.path)
            if name.compression:
                return first is not None
            # A name such as a.1.log may also be that of another rank's log.
            return not name.suffix or (first is not None and first.is_renamed)

        found = map(parsed, self.listings.starting_with(f"{os.path.splitext(log)[0]}."))
        return [each for each in found if each.log == log and is_copy(each) and os.path.isfile(each.path)]

    def _links(self, log: str) -> list[str]:
        """Returns the links to a log's deleted copies, the latest first."""
        links = (link for prefix in self._prefixes(log) for link in self.listings.starting_with(prefix))
        return sorted(filter(os.path.lexists, links), key=os.path.basename, reverse=True)

    def _prefixes(self, log: str) -> list[str]:
        record = self._record
        name = record.portable(log)
        # Hosts with logs of their own may share the run's directory. In the working directory, a name is one log.
        owners = [(folder, checksum((socket.gethostname(), name))) for folder in record.local_places[:1]]
        # A run in a bucket has no directory on this host, and a link needs the file system of its file.
        owners.append((record.absolute("."), checksum(name)))
        return [f"{folder}/{DIRECTORY}.rotated-{owner:08x}-" for folder, owner in owners]


def _is_changed_after(path: str, moment: float) -> bool:
    return os.stat(path).st_ctime > moment - CLOCK_SLACK


def _followed_by(file: io.FileIO, rest: bytes) -> Iterator[bytes]:
    while block := file.read(BLOCK):
        yield block
    yield rest
