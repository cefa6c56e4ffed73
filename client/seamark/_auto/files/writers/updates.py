"""Takes files that training changes in place back to their content at the snapshot.

These are memory-mapped arrays, SQLite databases, and files that steps reopen to read and to write. Their bytes are all
of their state, so snapshots include the small ones. A resume that lacks a file's content has a known loss.

Other jobs may write to the same file, as to a sweep's database. A file is *shared* once `LastVersions` has found
another writer, and a resume leaves it alone. The others are the run's *own* if it has created or emptied them. These
are moved aside before the script runs again, so that a replay begins without them.
"""

from __future__ import annotations

import contextlib
import math
import os
from collections.abc import Callable, Collection, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Literal

from seamark._auto.files.aside import Aside, fill_from
from seamark._auto.files.journal import Journal
from seamark._auto.files.writers import databases
from seamark._auto.files.writers.arrays import MappedArrays
from seamark._auto.files.writers.first_versions import FirstVersions
from seamark._auto.files.writers.last_versions import LastVersions, changed_at
from seamark._auto.files.writers.open_files import open_for_writing
from seamark._auto.files.writers.writings import Writings
from seamark._auto.phases import stage_of_loop
from seamark._auto.record.pieces import Piece
from seamark._base.ladder import Obstacle, Rung
from seamark._base.shown_paths import shown_path
from seamark._state.known_losses import note_lost, note_obstacle
from seamark._worker.connection.notices import some, tell_user

MOST_BYTES, MOST_FILES = 4 << 20, 64
"""The limits for the files that a rank's snapshot includes. The files that were opened last come first."""
RECORD_PRECISION = 0.001
"""The record has times in milliseconds."""

Access = Literal["mapped", "database", "reopened"]


@dataclass
class _UpdatedFile:
    """A file that may change in place.

    Attributes:
        is_own: whether the run has created or emptied it.
        is_reopened: whether steps open it, so that it matters also while it is closed.
        version: its size and modification time at the latest snapshot.
    """

    access: Access
    is_own: bool
    is_reopened: bool = False
    version: tuple[int, float] = (0, 0.0)


class FileUpdates:
    """Follows the files that this process changes in place."""

    def __init__(
        self,
        writings: Writings,
        journal: Journal,
        aside: Aside,
        versions: LastVersions,
        first: FirstVersions,
        arrays: MappedArrays,
    ) -> None:
        self._arrays = arrays
        self._first = first
        self._writings = writings
        self._journal = journal
        self._aside = aside
        self._versions = versions
        self._files: dict[str, _UpdatedFile] = {}
        self._own = {path for path, each in writings.earlier.items() if each.is_own or each.is_new}
        self._changed_at = {path: _version(path)[1] for path in writings.earlier}
        self._has_obstacle = False
        self._copied = set[str]()
        """The files of which a finished loop has got a copy of the latest version, for lack of the right one."""
        versions.check_earlier({path: each.is_database for path, each in writings.earlier.items()})

    def before_open(self, path: str, access: Access, *, is_own: bool, reopens_in: int | None) -> None:
        """Notes a call that opens a file to change it. ``reopens_in`` is the stage, if a step keeps the content."""
        if access == "database":
            self._versions.add_database(path)
            if not os.path.lexists(path):
                self._versions.await_write(path)
        else:
            self._versions.before_write(path)
        self._files[path] = file = self._files.pop(path, None) or _UpdatedFile(access, is_own or path in self._own)
        if access != "reopened":
            # A resume has restored the file without knowing how the script opens it.
            file.access = access
        if reopens_in is not None:
            if access == "reopened" and is_own and not file.is_reopened and path not in self._writings.earlier:
                self._first.keep(path)
            file.is_reopened = True
            self._record(path, reopens_in)
            if access == "mapped" and self._arrays.has(path):
                self._arrays.watch(path)
        if len(self._files) > MOST_FILES:
            del self._files[next(iter(self._files))]

    def before_overwrite(self, path: str) -> None:
        """Notes a call that opens a file to empty it."""
        if self._is_followed(path):
            self._versions.before_write(path)

    def after_open(self, path: str, file: object) -> None:
        """Follows the writes to a file that Python has opened, if it is one that changes in place."""
        if self._is_followed(path):
            self._versions.follow(path, file)

    def lose_track(self, path: str) -> None:
        """Notes that the script writes a file in a way that may not be followed, so that no other writer shows."""
        if self._is_followed(path):
            self._versions.lose_track(path)

    def after_close(self, path: str) -> None:
        """Notes that compiled code has closed a file."""
        if self._is_followed(path):
            self._versions.after_write(path)

    def connection_class(self, path: str) -> type:
        """Returns a ``factory`` for ``sqlite3.connect`` whose writes to a database are followed."""
        return databases.watched_connection(path, self._versions)

    def has(self, path: str) -> bool:
        """Whether `before_open` has been called for a file that still matters."""
        return path in self._files

    def had(self, path: str) -> bool:
        """Whether the steps of an earlier attempt have reopened a file to change it."""
        return path in self._writings.earlier and not self._writings.earlier[path].in_setup

    def is_shared(self, path: str) -> bool:
        """Whether another job or a second rank writes a file too."""
        return path in self._writings.shared or self._versions.has_other_writer(path)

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
            is_changed = file.version[1] > trains_since or path in self._writings.earlier
            # A file from before the run may be a dataset, and no other writer of a mapping would show.
            is_output = file.is_own or (file.access != "mapped" and is_changed)
            is_wanted = is_output and not self.is_shared(path)
            content = self._read(path, file.access) if is_wanted and file.version[0] <= room else None
            room -= len(content or b"")
            if content is None and is_wanted and file.access == "mapped":
                self._arrays.watch(path)
            if content is not None or (file.version[1] > trains_since and (path in held or before != file.version)):
                found[path] = content
                self._record(path, stage)
                if content is None and file.is_own and is_wanted:
                    self._note_obstacle(path)
        return found

    def before_script(self) -> None:
        """Moves the run's own files aside, so that the setup code creates them as it did the first time."""
        own = [path for path, each in self._writings.earlier.items() if each.in_setup or not each.is_over]
        for path, each in self._writings.to_protect(filter(self._is_own, own), self._aside, self._is_own):
            with contextlib.suppress(OSError):
                self._put_away(path, each.rank)

    def can_give_back(self, path: str) -> bool:
        """Whether a resume can restore a file that is moved aside now."""
        return path in self._writings.earlier and not self._aside.waiting([path])

    def set_aside(self, path: str) -> None:
        """Moves a file aside that repeated setup code removes. If that fails, the file stays."""
        with contextlib.suppress(OSError):
            self._put_away(path, self._writings.earlier[path].rank)
            self._own.add(path)

    def obstacles_to(self, saved: Mapping[str, bytes | None], snapshot_at: float) -> list[Obstacle]:
        """Returns the run's own files that ``saved``, a result of `at_snapshot`, lacks, and that have changed since."""
        lacking = (path for path, content in saved.items() if content is None and self._is_own(path))
        return [_obstacle_of(path) for path in lacking if self._changed_at.get(path, 0.0) > snapshot_at]

    def before_rerun(self, saved: Mapping[str, bytes | None], snapshot_at: float) -> None:
        """Gives the top of the interrupted epoch the files that training had made, and that the setup code has not.

        Their latest versions go on waiting, so that the resume undoes what this code writes.
        """
        saved = self._with_first_versions(saved, snapshot_at)
        missing = [path for path in self._writings.of_rank() if not os.path.lexists(path)]
        waiting = self._aside.waiting(missing)
        for path in missing:
            if (content := saved.get(path)) is not None:
                self._restore(path, content)
            elif path in waiting and not self._is_later(path, saved, snapshot_at):
                self._give_copy(path, waiting[path])

    def after_earlier_loop(
        self, saved: Mapping[str, bytes | None], snapshot_at: float, held: Collection[str], stage: int
    ) -> None:
        """Gives the files their content at the last state of a finished loop, from which that loop goes on.

        Their latest versions wait for the resume. ``saved`` is a result of `at_snapshot`. Without a time of a snapshot,
        the loop begins again, and the files are right as the code before it has left them.
        """
        if not snapshot_at:
            return
        saved = self._with_first_versions(saved, snapshot_at)
        earlier = self._writings.of_rank()
        waiting = self._aside.waiting(earlier)
        for path in list(waiting):
            if (content := saved.get(path)) is not None:
                self._restore(path, content)
            if content is not None or self._is_later(path, saved, snapshot_at) or earlier[path].stage > stage:
                del waiting[path]
        for path, piece in list(waiting.items()):
            if not earlier[path].is_over and self._is_own(path) and self._give_copy(path, piece):
                del waiting[path]
        self._give_back(waiting, held)

    def resume(self, saved: Mapping[str, bytes | None], snapshot_at: float, held: Collection[str]) -> None:
        """Restores ``saved``, a result of `at_snapshot`."""
        saved = self._with_first_versions(saved, snapshot_at)
        earlier = self._writings.of_rank()
        waiting = self._aside.waiting(earlier)
        later = {path for path in waiting if self._is_later(path, saved, snapshot_at)}
        for path in later:
            with contextlib.suppress(OSError):
                self._aside.release(waiting.pop(path))
        self._give_back(waiting, held)
        ahead = []
        for path in earlier.keys() - later:
            is_changed = self._changed_at[path] > snapshot_at
            if (content := saved.get(path)) is not None:
                is_ahead = not self._restore(path, content)
            elif self._arrays.accumulates(path):
                is_ahead = is_changed
            elif path in held:
                # A write to a mapping need not change the file's time, and neither does an open transaction.
                is_ahead = path in saved or is_changed
            else:
                is_ahead = is_changed and not earlier[path].in_setup
            if content is None and self._arrays.has(path):
                self._arrays.watch(path)
            if is_ahead and self._is_own(path) and not self._is_only_overwritten(path):
                note_lost(f"the earlier content of {shown_path(path)}, which training changes in place")
            elif is_ahead:
                ahead.append(path)
        self._name_ahead(ahead)

    def before_start_over(self, stage: int, refuse: Callable[[str], None]) -> None:
        """Settles the copies that finished loops have got, because the loop ``stage`` begins again.

        ``refuse`` is given the cause if a file has steps of this loop, which no replay of the earlier ones took out.
        """
        starts = (each.at for each in self._journal.trainings if stage_of_loop(each.number) == stage)
        began_at = min(starts, default=math.inf) + RECORD_PRECISION
        waiting = self._aside.waiting(self._copied)
        for path in waiting:
            if self._changed_at[path] > began_at and not self._is_only_overwritten(path):
                refuse(f"no snapshot has the earlier content of {shown_path(path)}, which training changes in place")
        self._give_back(waiting, open_for_writing())

    def start_over(self, stage: int) -> None:
        """Names the files that keep the steps of the loop ``stage``, although that begins again."""
        earlier = self._writings.of_rank().items()
        self._name_ahead([path for path, each in earlier if each.stage == stage and not self._is_own(path)])

    def _name_ahead(self, paths: list[str]) -> None:
        if shown := tuple(sorted(map(shown_path, paths))):
            if all(map(self.is_shared, paths)):
                reason = "others write there too"
            else:
                reason = "no snapshot has the earlier content"
            tell_user(f"the repeated steps may be in {some(shown, ', ')} twice, because {reason}", shown)

    def _give_back(self, waiting: Mapping[str, Piece], held: Collection[str]) -> None:
        """Gives files that were moved aside their latest content again."""
        parts = []
        for path, piece in waiting.items():
            try:
                self._changed_at[path] = self._aside.file_of(piece).stat().st_mtime
                with self._versions.writing(path):
                    if self.is_shared(path) and os.path.lexists(path):
                        raise OSError("another job has written the file during the setup code")
                    self._refill(path, piece) if path in held else self._aside.put_back(piece)
            except OSError:
                with contextlib.suppress(OSError):
                    parts.append(shown_path(self._aside.put_beside(piece)))
        if parts:
            tell_user(f"the resume can't continue some files, so their earlier parts are kept as {some(parts, ', ')}")

    def _give_copy(self, path: str, piece: Piece) -> bool:
        """Gives a file the content of its piece, which goes on waiting. Returns whether the disk has room for that."""
        kept = self._aside.file_of(piece)
        try:
            self._changed_at[path] = kept.stat().st_mtime
            os.makedirs(os.path.dirname(path), exist_ok=True)
            with self._versions.writing(path):
                self._fill(path, kept)
        except OSError:
            return False
        self._copied.add(path)
        return True

    def _with_first_versions(self, saved: Mapping[str, bytes | None], snapshot_at: float) -> dict[str, bytes | None]:
        """Adds the files that were written before a snapshot, and first reopened after it."""
        first_at = self._writings.first_at
        found: dict[str, bytes | None] = {
            path: version.content
            for path, version in self._first.earlier.items()
            if version.changed_at <= snapshot_at < first_at.get(path, 0.0) + RECORD_PRECISION
        }
        return found | dict(saved)

    def _is_own(self, path: str) -> bool:
        return path in self._own and not self.is_shared(path)

    def _is_only_overwritten(self, path: str) -> bool:
        """Whether a file is an array whose steps, if they are repeated, write the same values again."""
        is_array = self._access_of(path) == "mapped" or self._arrays.has(path)
        return is_array and not self._arrays.accumulates(path)

    def _is_followed(self, path: str) -> bool:
        return path in self._files or path in self._writings.earlier

    def _is_later(self, path: str, saved: Collection[str], snapshot_at: float) -> bool:
        """Whether training has first written a file after a snapshot, so that it is right as the setup code left it."""
        latest = self._writings.earlier[path]
        first = self._journal.first.get(path)
        began_at = first.at if first and first.is_of_loop else self._writings.first_at[path]
        if latest.is_new and not latest.is_over:
            began_at = latest.at
        return path not in saved and not latest.in_setup and 0 < snapshot_at < began_at + RECORD_PRECISION

    def _access_of(self, path: str) -> Access:
        if file := self._files.get(path):
            return file.access
        return "database" if self._writings.earlier[path].is_database else "reopened"

    def _record(self, path: str, stage: int) -> None:
        file = self._files[path]
        is_database = file.access == "database"
        self._writings.begin(
            path,
            stage,
            is_own=file.is_own,
            in_setup=not file.is_reopened,
            is_new=not os.path.lexists(path),
            is_database=is_database,
        )

    def _note_obstacle(self, path: str) -> None:
        """Notes a file that snapshots lack. That is no certain loss, because no step may follow the snapshot."""
        if not self._has_obstacle:
            self._has_obstacle = True
            note_obstacle(_obstacle_of(path))

    def _put_away(self, path: str, rank: int) -> None:
        if self._writings.earlier[path].is_database:
            with self._versions.writing(path):
                databases.recover(path)
        self._aside.remove(path, is_waiting=True, rank=rank)

    def _refill(self, path: str, piece: Piece) -> None:
        self._fill(path, self._aside.file_of(piece))
        self._aside.drop(piece)

    def _fill(self, path: str, kept: Path) -> None:
        if self._writings.earlier[path].is_database:
            databases.fill(path, kept)
        elif path in open_for_writing() and kept.stat().st_size < os.path.getsize(path):
            raise OSError("a shorter file would break the mapping")
        else:
            fill_from(path, str(kept))

    def _restore(self, path: str, content: bytes) -> bool:
        """Returns whether the file has ``content`` afterwards."""
        access = self._access_of(path)
        self._files.setdefault(path, _UpdatedFile(access, path in self._own, is_reopened=True))
        present = self._read(path, access)
        if present != content:
            if os.path.lexists(path) and (present is None or self.is_shared(path)):
                return False
            try:
                os.makedirs(os.path.dirname(path), exist_ok=True)
                with self._versions.writing(path):
                    self._overwrite(path, access, present, content)
            except OSError:
                return False
        return True

    def _overwrite(self, path: str, access: Access, present: bytes | None, content: bytes) -> None:
        if access != "database":
            self._aside.overwrite(path, content)
            return
        if present:
            self._aside.keep(path, present)
        databases.fill(path, content)

    def _read(self, path: str, access: Access) -> bytes | None:
        with contextlib.suppress(OSError):
            if os.path.isfile(path) and access == "database":
                # The last connection merges the write-ahead log.
                with self._versions.writing(path):
                    return databases.content_of(path)
            if os.path.isfile(path):
                return Path(path).read_bytes()
        return None


def _obstacle_of(path: str) -> Obstacle:
    limits = f"up to {MOST_BYTES >> 20} MB without an open transaction"
    cause = f"{shown_path(path)}, which training changes in place (they hold {limits})"
    return Obstacle(cause, Rung.REPLAY, is_certain=False)


def _version(path: str) -> tuple[int, float]:
    """Returns the size and the modification time of a file, with the write-ahead log that a database may have."""
    return os.path.getsize(path) if os.path.isfile(path) else 0, changed_at(path) / 1e9
