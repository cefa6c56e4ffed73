"""Sorts the script's files by how they are written, and tells each kind but plain logs of snapshots and resumes."""

from __future__ import annotations

import atexit
import contextlib
import math
import os
import tempfile
import threading
import time
from collections.abc import Callable
from typing import TYPE_CHECKING

from seamark._auto.files.aside import EVENTS, Aside
from seamark._auto.files.journal import NO_OUTPUT, OF_COMPILED_CODE, Journal, ancestors
from seamark._auto.files.writers.arrays import MappedArrays
from seamark._auto.files.writers.first_versions import FirstVersions
from seamark._auto.files.writers.last_versions import LastVersions
from seamark._auto.files.writers.open_files import mapped_for_writing, open_for_writing, writable_descriptors
from seamark._auto.files.writers.rewrites import Rewrites
from seamark._auto.files.writers.streams import Streams
from seamark._auto.files.writers.updates import Access, FileUpdates
from seamark._auto.files.writers.writings import Writings
from seamark._auto.phases import IN_LOOP, ScriptPosition
from seamark._auto.record.events import Event, Kind, RunRecord, Wrote, only
from seamark._auto.record.pieces import Piece
from seamark._base.ladder import Obstacle, Rung

if TYPE_CHECKING:
    from seamark._state.schema import Metadata

MAPPINGS_EVERY = 30.0
"""The seconds between two looks at the mappings, which take much longer than the descriptors."""
MOST_PATHS = 10_000
LOCKS = ("lock.mdb", "LOCK")


class Writers:
    """The streams, updated files, rewritten files and background writes of this process.

    Args:
        is_log: whether this process has opened a path as a plain log.
        refuse: ends the attempt for the given cause, unless the user accepts a difference.
    """

    def __init__(
        self,
        record: RunRecord,
        earlier: list[Event],
        journal: Journal,
        position: ScriptPosition,
        aside: Aside,
        is_log: Callable[[str], bool],
        refuse: Callable[[str], None],
    ) -> None:
        self._refuse = refuse
        self._record, self._journal, self._aside, self._is_log = record, journal, aside, is_log
        self._of_streams, self._of_updates = Writings(record, earlier, "stream"), Writings(record, earlier, "update")
        self.streams = Streams(self._of_streams, aside)
        versions = LastVersions(record, earlier)
        first, arrays = FirstVersions(record, earlier), MappedArrays(record, earlier)
        self.updates = FileUpdates(self._of_updates, journal, aside, versions, first, arrays)
        self.rewrites = Rewrites(aside, refuse)
        self._of_threads = set[str]()
        """The files that other threads than the one that trains have opened. They are work in progress, not streams."""
        self._made = {path for path, each in journal.first.items() if each.is_new}
        self._emptied, self._read_in_steps, self._ignored = set[str](), set[str](), set[str]()
        self._inherited, self._mapped, self._mapped_at = set(open_for_writing()), set[str](), -math.inf
        self._left_open = set[tuple[int, str]]()
        """The descriptors that a library has left on files which the script then opens itself, as after ``mkstemp``."""
        self._position = position
        self._thread = 0
        self._trains_since = self._resumed_from = math.inf

    # --- what the hooks report -----------------------------------------------------------------------------

    def ignore(self, path: object) -> None:
        """Notes a file that Seamark, or a library with a store of its own, opens for writing."""
        if len(self._ignored) >= MOST_PATHS:
            self._ignored &= set(map(os.path.basename, open_for_writing()))
        self._ignored.add(os.path.basename(str(path)))

    def note_emptied(self, path: str) -> None:
        """Notes that the script empties or removes a file. If its setup code does so, no other job needs the file."""
        if self._position.phase not in IN_LOOP and len(self._emptied) < MOST_PATHS:
            self._emptied.add(path)

    def before_write(self, path: str, kind: Kind, *, appends: bool, may_be_log: bool) -> None:
        """Notes that the script opens a file with "w" or "a"."""
        if self._position.phase in IN_LOOP and not appends and kind != "checkpoint":
            self.rewrites.before_write(path)
        is_updated = path in self._read_in_steps or (self._position.phase in IN_LOOP and self.updates.had(path))
        if (appends and not may_be_log) or (is_updated and not appends):
            self.before_update(path, "reopened", empties=False)
        elif not appends:
            self.before_update(path, "reopened", empties=True)

    def before_update(self, path: str, access: Access, *, empties: bool) -> None:
        """Notes that the script opens a file which it may change in place, or keep open."""
        self._aside.before_change(path)
        if os.path.basename(path) in self._ignored and not self.streams.has_seen(path):
            held = writable_descriptors()
            self._left_open = {each for each in held if each in self._left_open or each[1] == path}
        self.streams.before_open(path, empties=empties)
        if empties:
            self.note_emptied(path)
        if len(self._made) < MOST_PATHS and not os.path.lexists(path):
            self._made.add(path)
        reopens_in = self._position.stage if self._position.phase in IN_LOOP and not empties else None
        if access != "reopened" or reopens_in:
            is_own = empties or path in self._emptied or path in self._made or self._is_in_own_directory(path)
            self.updates.before_open(path, access, is_own=is_own, reopens_in=reopens_in)
        else:
            self.updates.before_overwrite(path)

    def _is_in_own_directory(self, path: str) -> bool:
        if self._made.isdisjoint(ancestors(path)) and not self.updates.has(path):
            # Another rank may have created the directory.
            events = only(Wrote, self._record.read(only_host=True))
            self._made |= {self._record.absolute(each.path) for each in events if each.is_new}
        return not self._made.isdisjoint(ancestors(path))

    def after_write(self, path: str, kind: Kind, *, is_new: bool) -> None:
        """Notes that the script has begun to write ``path``, or has renamed a file to it."""
        self.updates.lose_track(path)
        if is_new and len(self._made) < MOST_PATHS:
            self._made.add(path)
        if (
            kind in ("checkpoint", "binary")
            and self._position.phase in IN_LOOP
            and threading.get_ident() != self._thread
        ):
            self._note_write_of_thread(path)

    def _note_write_of_thread(self, path: str) -> None:
        # A loop has begun, so torch is imported.
        from seamark._state.census.handovers import HANDOVERS

        if len(self._of_threads) >= MOST_PATHS:
            self._of_threads &= open_for_writing().keys()
        self._of_threads.add(path)
        HANDOVERS.note_write(path, lambda: path not in open_for_writing())

    def before_step_reads(self, path: str) -> None:
        """Notes that a step reads a file of the run, so that a later write counts as a change in place."""
        if not path.endswith(OF_COMPILED_CODE) and not self._is_log(path):
            self._read_in_steps.add(path)

    # --- snapshots and resumes -----------------------------------------------------------------------------

    def before_script(self) -> None:
        """Moves aside the files that the setup code would empty. They come back if it exits before a resume."""
        self.streams.before_script()
        self.updates.before_script()
        atexit.register(self._at_exit, os.getpid())

    def begin_loop(self) -> None:
        """Follows the streams that the setup code has opened. Call it when a training loop begins."""
        self._trains_since = time.time()
        self._thread = threading.get_ident()
        self.streams.follow(self._may_be_streams(self._held()), self._position.stage, math.inf, in_setup=True)

    def at_snapshot(self) -> Metadata:
        """Returns the open streams, the content of the updated files, and the sizes of the growing ones."""
        self.streams.keep_earlier_parts()
        held, portable = self._held(), self._record.portable
        found: Metadata = {}
        if updated := self.updates.at_snapshot(held, self._position.stage, self._trains_since):
            found["updated_files"] = {portable(path): content for path, content in updated.items()}
        if streams := self.streams.follow(self._may_be_streams(held), self._position.stage, self._trains_since):
            found["streams"] = list(map(portable, streams))
        if growing := self.rewrites.at_snapshot(held):
            found["growing_files"] = {portable(path): size for path, size in growing.items()}
            found["histories"] = list(map(portable, self.rewrites.histories()))
        self.streams.forget_closed(held)
        return found

    def obstacles_to(self, saved: Metadata) -> list[Obstacle]:
        """Returns the files that a script can't continue from the snapshot ``saved``."""
        streams = self.streams.unfinished(map(self._record.absolute, saved.get("streams", ())))
        found = [Obstacle(f"the file {name}, which stays open", Rung.REPLAY, is_certain=True) for name in streams]
        return found + self.updates.obstacles_to(self._contents_in(saved), saved.get("taken_at", 0.0))

    def before_rerun(self, saved: Metadata, snapshot_at: float) -> None:
        """Prepares the files for code before the position of the snapshot ``saved``, which runs again."""
        self.streams.before_rerun(self._position.stage, snapshot_at)
        self.updates.before_rerun(self._contents_in(saved), snapshot_at)

    def after_earlier_loop(self, saved: Metadata) -> None:
        """Gives the code after a finished training loop the files that this loop has written."""
        self.streams.after_earlier_loop(self._position.stage)
        snapshot_at = saved.get("taken_at", 0.0)
        self.updates.after_earlier_loop(self._contents_in(saved), snapshot_at, open_for_writing(), self._position.stage)

    def _contents_in(self, saved: Metadata) -> dict[str, bytes | None]:
        return {self._record.absolute(path): content for path, content in saved.get("updated_files", {}).items()}

    def resume(self, saved: Metadata, snapshot_at: float) -> None:
        """Continues the files from a snapshot, or names them."""
        held, absolute, self._resumed_from = open_for_writing(), self._record.absolute, snapshot_at or math.inf
        self.streams.resume(set(map(absolute, saved.get("streams", ()))), held)
        self.updates.resume(self._contents_in(saved), snapshot_at, held)
        growing = {absolute(path): size for path, size in saved.get("growing_files", {}).items()}
        self.rewrites.resume(growing, set(map(absolute, saved.get("histories", ()))))

    def start_over(self) -> None:
        """Leaves the earlier files aside until the run, which has no state, has written them again."""
        self.updates.before_start_over(self._position.stage, self._refuse)
        for piece in self._waiting():
            with contextlib.suppress(OSError):
                self._aside.release(piece)
        self.updates.start_over(self._position.stage)

    def undo(self) -> None:
        """Puts back the files that wait for a resume."""
        for piece in self._waiting():
            with contextlib.suppress(OSError):
                self._aside.put_back(piece)

    def finish(self) -> None:
        """Names what is missing at the end of the run."""
        self.streams.keep_earlier_parts()
        self.rewrites.finish()

    def _at_exit(self, pid: int) -> None:
        if pid != os.getpid():
            return
        if self._resumed_from == math.inf:
            self.undo()

    def _waiting(self) -> list[Piece]:
        return list(self._aside.waiting([*self._of_streams.of_rank(), *self._of_updates.of_rank()]).values())

    # --- the open files ------------------------------------------------------------------------------------

    def _held(self) -> dict[str, int]:
        if time.monotonic() > self._mapped_at + MAPPINGS_EVERY:
            self._mapped, self._mapped_at = mapped_for_writing() - open_for_writing().keys(), time.monotonic()
        held = dict.fromkeys(self._mapped, os.O_RDWR) | open_for_writing(self._left_open)
        return {path: flags for path, flags in held.items() if not NO_OUTPUT.search(path)}

    def _may_be_streams(self, held: dict[str, int]) -> dict[str, int]:
        others = {*self._inherited, *self._of_threads.copy()}
        return {
            path: flags
            for path, flags in held.items()
            if not (path in others or self._is_log(path) or self.updates.holds(path) or EVENTS in path)
            if self.streams.has_seen(path) or self._is_native_output(path, flags)
        }

    def _is_native_output(self, path: str, flags: int) -> bool:
        """Whether a file that no hook has seen is an output. Caches are in hidden or temporary directories."""
        name = os.path.basename(path)
        # A restart does not empty a file that is opened for appending.
        if flags & os.O_APPEND or name in LOCKS or {name, name.rpartition("-")[0]} & self._ignored:
            return False
        inside = path.removeprefix(f"{self._record.absolute('.')}/")
        is_temporary = inside.startswith(f"{tempfile.gettempdir()}/") and self._made.isdisjoint(ancestors(path))
        return "/." not in f"/{inside}" and not is_temporary
