"""Takes files that training changes in place back to their content at the snapshot.

These are memory-mapped arrays, SQLite databases, and files that steps reopen to read and to write. Their bytes are all
of their state, so snapshots include the small ones. Other jobs may write to the same file, as to a sweep's database.
So Seamark restores only the run's *own* files: those in a directory that it created, those that it empties or
removes in its setup, and those that `LastVersions` vouches for. It names the others, unless ``SEAMARK_OWN_FILES`` says
that no other job writes them.
"""

from __future__ import annotations

import contextlib
import os
from collections.abc import Collection, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Literal

from seamark._auto.files.aside import Aside, fill_from
from seamark._auto.files.writers import databases
from seamark._auto.files.writers.last_versions import LastVersions
from seamark._auto.files.writers.writings import Writings
from seamark._auto.record import names
from seamark._auto.record.pieces import Piece
from seamark._base.job_settings import OWN_FILES
from seamark._base.shown_paths import shown_path
from seamark._worker.connection.notices import some, tell_user
from seamark._worker.stops.drill_stage import call_off_drill

MOST_NEW = 2_000
MOST_BYTES, MOST_FILES = 4 << 20, 64
"""The limits for the files that a rank's snapshot includes. The files that were opened last come first."""
CURE = f"If the run has created the file and no other job writes to it, set {OWN_FILES}=1 to have it restored"
LIMITS = f"Snapshots include up to {MOST_BYTES >> 20} MB of files that the run has created, without open transactions"

Access = Literal["mapped", "database", "reopened"]


@dataclass
class _UpdatedFile:
    """A file that may change in place.

    Attributes:
        is_reopened: whether steps open it, so that it matters also while it is closed.
        version: its size and modification time at the latest snapshot.
    """

    access: Access
    is_own: bool
    is_reopened: bool = False
    version: tuple[int, float] = (0, 0.0)


class FileUpdates:
    """Follows the files that this process changes in place."""

    def __init__(self, writings: Writings, aside: Aside, versions: LastVersions) -> None:
        self._writings, self._aside = writings, aside
        self._versions = versions
        self._files: dict[str, _UpdatedFile] = {}
        self._owns_new = OWN_FILES.read()
        self._new = {path for path, each in writings.earlier.items() if each.is_new}
        self._own = {path for path, each in writings.earlier.items() if each.is_own}
        self._own = (self._own | self._new if self._owns_new else self._own) - writings.shared
        self._unshared = set(filter(versions.has_only_own_writes, self._new - self._own - writings.shared))
        """The files that are the run's own so far. Each attempt checks that again."""
        self._own |= self._unshared
        self._changed_at = {path: _version(path)[1] for path in writings.earlier}
        self._told: set[int] = set()

    def before_open(self, path: str, access: Access, *, is_own: bool, is_new: bool, reopens_in: int | None) -> None:
        """Notes a call that opens a file to change it. ``reopens_in`` is the stage, if a step keeps the content."""
        if (is_new or not os.path.lexists(path)) and len(self._new) < MOST_NEW:
            self._new.add(path)
            is_own |= self._owns_new
        self._versions.before_open(path)
        self._files[path] = file = self._files.pop(path, None) or _UpdatedFile(access, is_own or self._stays_own(path))
        if access == "mapped":
            # A resume has restored the file without knowing how the script opens it.
            file.access = access
        if reopens_in is not None:
            file.is_reopened = True
            self._record(path, reopens_in)
        if len(self._files) > MOST_FILES:
            del self._files[next(iter(self._files))]

    def after_open(self, path: str, file: object) -> None:
        """Follows the writes to a file that the run has created, and that other jobs could write too."""
        if path in self._new and (known := self._files.get(path)) and not known.is_own:
            self._versions.follow(path, file)

    def has(self, path: str) -> bool:
        """Whether `before_open` has been called for a file that still matters."""
        return path in self._files

    def is_shared(self, path: str) -> bool:
        """Whether earlier attempts have changed a file that other jobs may write too."""
        return path in self._writings.earlier and path not in self._own

    def holds(self, path: str) -> bool:
        """Whether an open file is a mapped array or a database, and so no stream."""
        file = self._files.get(
            next((path.removesuffix(end) for end in databases.COMPANIONS if path.endswith(end)), path)
        )
        return file is not None and file.access != "reopened"

    def at_snapshot(self, held: Collection[str], stage: int, trains_since: float) -> dict[str, bytes | None]:
        """Returns the content of the files. It is None for a file that training changes, but that can't be included."""
        found, room = dict[str, bytes | None](), MOST_BYTES
        for path, file in reversed(list(self._files.items())):
            if (path in held and file.access == "reopened") or not (path in held or file.is_reopened):
                # It is a stream, or finished.
                del self._files[path]
                self._writings.end(path)
                continue
            before, file.version = file.version, _version(path)
            # A new file may prove to be the run's own, if the repeated setup code removes it.
            is_wanted = (file.is_own or path in self._new) and file.version[0] <= room
            content = _read(path, file.access) if is_wanted else None
            room -= len(content or b"")
            if content is not None or (file.version[1] > trains_since and (path in held or before != file.version)):
                found[path] = content
                self._record(path, stage)
        self._warn([path for path, content in found.items() if content is None])
        return found

    def before_script(self) -> None:
        """Moves the run's own files aside, so that the setup code creates them as it did the first time."""
        own = [path for path in self._own if self._writings.earlier[path].in_setup or not self._is_over(path)]
        for path, each in self._writings.to_protect(own, self._aside, self._own.__contains__):
            with contextlib.suppress(OSError):
                self._put_away(path, each.rank)

    def can_give_back(self, path: str) -> bool:
        """Whether a resume can restore a file that is moved aside now."""
        return path in self._writings.earlier and not self._aside.waiting([path])

    def set_aside(self, path: str) -> None:
        """Moves a file aside that repeated setup code removes. If that fails, the file stays."""
        with contextlib.suppress(OSError):
            self._put_away(path, self._writings.earlier[path].rank)
            self._own |= {path} - self._writings.shared

    def give_back(self, held: Collection[str], stage: int | None = None) -> None:
        """Gives the files that were moved aside their latest content again: all, or those up to ``stage``."""
        earlier, parts = self._writings.of_rank(), []
        for path, piece in self._aside.waiting(earlier).items():
            if stage is None or earlier[path].stage <= stage:
                try:
                    self._changed_at[path] = self._aside.file_of(piece).stat().st_mtime
                    self._refill(path, piece) if path in held else self._aside.put_back(piece)
                except OSError:
                    with contextlib.suppress(OSError):
                        parts.append(shown_path(self._aside.put_beside(piece)))
        if parts:
            tell_user(f"the resume can't continue some files, so their earlier parts are kept as {some(parts, ', ')}")

    def resume(self, saved: Mapping[str, bytes | None], snapshot_at: float, held: Collection[str]) -> None:
        """Restores ``saved``, a result of `at_snapshot`, and names the files that may be ahead of the snapshot."""
        ahead = []
        for path, each in self._writings.of_rank().items():
            access: Access = "database" if each.is_database else "reopened"
            if (content := saved.get(path)) is not None:
                self._files.setdefault(path, _UpdatedFile(access, self._stays_own(path), is_reopened=True))
                ahead += [path] * (not self._restore(path, access, content))
            elif path in held:
                # A write to a mapping need not change the file's time.
                ahead += [path] * (path in saved or self._changed_at[path] > snapshot_at)
            elif not each.in_setup and self._changed_at[path] > snapshot_at:
                ahead.append(path)
            if path in self._unshared:
                self._versions.note_restored(path)
        if shown := tuple(map(shown_path, ahead)):
            tell_user(
                f"the resume can't take {some(shown, ', ')} back to step {self._aside.step}, so the repeated steps may "
                f"be in there twice. {LIMITS if self._own.issuperset(ahead) else CURE}",
                shown,
            )

    def explain_failed_setup(self) -> None:
        """Names the files that the failed setup code has opened, and that it had to create the first time."""
        if found := [*map(shown_path, self._files.keys() & self._changed_at.keys() & self._new - self._own)]:
            tell_user(f"the restarted script has found its earlier {some(found, ', ')}, and may fail for that. {CURE}")

    def _stays_own(self, path: str) -> bool:
        return path in self._own and path not in self._unshared

    def _is_over(self, path: str) -> bool:
        return self._writings.earlier[path].is_over

    def _record(self, path: str, stage: int) -> None:
        file = self._files[path]
        is_database = file.access == "database"
        self._writings.begin(
            path,
            stage,
            is_own=file.is_own,
            in_setup=not file.is_reopened,
            is_new=path in self._new,
            is_database=is_database,
        )

    def _warn(self, paths: list[str]) -> None:
        new = {path: key for path in paths if (key := names.pattern_of(path)) not in self._told}
        self._told.update(new.values())
        if shown := tuple(map(shown_path, new)):
            call_off_drill(f"a resume can't take back what training changes in {shown[0]}")
            tell_user(
                f"training changes {some(shown, ', ')} in place, and a resume can't take that back: the file may then "
                f"have some steps twice, or lack some. {LIMITS}",
                shown,
            )

    def _put_away(self, path: str, rank: int) -> None:
        if self._writings.earlier[path].is_database:
            databases.recover(path)
        self._aside.remove(path, is_waiting=True, rank=rank)

    def _refill(self, path: str, piece: Piece) -> None:
        kept = self._aside.file_of(piece)
        if self._writings.earlier[path].is_database:
            databases.fill(path, kept)
        elif kept.stat().st_size < os.path.getsize(path):
            raise OSError("a shorter file would break the mapping")
        else:
            fill_from(path, str(kept))
        self._aside.drop(piece)

    def _restore(self, path: str, access: Access, content: bytes) -> bool:
        """Returns whether the file has ``content`` afterwards."""
        if (present := _read(path, access)) == content:
            return True
        with contextlib.suppress(OSError):
            if path in self._own or not os.path.lexists(path):
                if access != "database":
                    self._aside.overwrite(path, content)
                elif present is not None or not os.path.lexists(path):
                    self._aside.keep(path, present or b"")
                    databases.fill(path, content)
                else:
                    return False
                return True
        return False


def _version(path: str) -> tuple[int, float]:
    """Returns the size and the modification time of a file, with the write-ahead log that a database may have."""
    found = [os.stat(each) for each in (path, f"{path}-wal") if os.path.isfile(each)]
    return sum(each.st_size for each in found[:1]), max((each.st_mtime for each in found), default=0.0)


def _read(path: str, access: Access) -> bytes | None:
    with contextlib.suppress(OSError):
        if os.path.isfile(path):
            return databases.content_of(path) if access == "database" else Path(path).read_bytes()
    return None
