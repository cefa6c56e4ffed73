"""Takes the script's logs back to the restored step, so that each step appears in them once.

A log opened with "w" would lose its lines, so it is opened for appending until training resumes. Each write is recorded
in `Appends`, and a resume takes out the ranges that came after its snapshot. The lines of other writers stay.
"""

from __future__ import annotations

import contextlib
import fcntl
import io
import os
import re
import stat
import time
import weakref
import zlib
from collections.abc import Buffer, Callable, Collection, Mapping
from typing import Any, Literal

from seamark._auto.files.appends import Appends
from seamark._auto.files.aside import BLOCK, EVENTS, Aside, fill, fill_from
from seamark._auto.files.children import ForkedLogs, LentLogs
from seamark._auto.files.cutter import LogCutter
from seamark._auto.files.journal import CLOCK_SLACK, Journal
from seamark._auto.files.log_copies import LogCopies, parsed
from seamark._auto.files.parent_files import ParentFiles
from seamark._auto.files.ranges import NUMBERS, START, LogPoint, shape_of
from seamark._auto.phases import IN_LOOP, REPLAY, ScriptPosition
from seamark._auto.record.events import Marked, RunRecord
from seamark._auto.record.pieces import Piece
from seamark._base.ladder import Obstacle, Rung
from seamark._base.shown_paths import shown_path
from seamark._state.known_losses import note_lost, note_obstacle
from seamark._worker.connection.notices import some, tell_user

MOST_FILES, END_BYTES = 1_000, 256
NO_MARKERS = (".csv", ".tsv", ".jsonl", ".ndjson", ".json")
"""The suffixes of files whose first line is a row, and not a marker by which the script fails only once."""
NUMBER = re.compile(rb"(^|[,;\t])-?\d")


class Logs:
    """Tracks and truncates the log files of this process. An I/O error in doing so never stops training.

    Args:
        note_write: records in the run record that the current stage writes a file.
    """

    def __init__(
        self,
        record: RunRecord,
        journal: Journal,
        position: ScriptPosition,
        aside: Aside,
        parent: ParentFiles,
        note_write: Callable[[str], None],
    ) -> None:
        self._position = position
        self._aside, self._parent = aside, parent
        self._of_parent: dict[str, int] = {}
        """The sizes to which the parent's logs are cut if the script writes to them."""
        self._record, self._journal, self._note_write = record, journal, note_write
        self._appends = Appends(record)
        self._copies = LogCopies(record, journal, aside)
        self._cutter = LogCutter(record, self._appends, aside, self._copies, self._is_made_by_run)
        self._forked = ForkedLogs()
        self._lent = LentLogs(self._appends, self._note_lent)
        self._followed: weakref.WeakSet[Any] = weakref.WeakSet()
        self._unrecorded = set(journal.marks["unrecorded"])
        self._contended = {path for path, ranks in journal.writers.items() if len(ranks) > 1}
        """The files that another rank may cut while this one writes."""
        self._first_lines: dict[str, tuple[bytes, LogPoint]] = {}
        """The line that each possible marker has got after the point from which the run has resumed."""
        self._open: weakref.WeakValueDictionary[str, Any] = weakref.WeakValueDictionary()
        self._truncated, self._appended, self._new = set[str](), set[str](), set[str]()
        """The files that this process has opened with "w", opened with "a", and made."""
        self._marked, self._changed = set[str](), set[str]()
        self._with_first_line = set[str]()
        """The files that become logs at the next snapshot."""
        self._headers: dict[str, bytes] = {}
        self._sizes: dict[str, int] = {}
        self._ends: dict[str, int] = {}
        self._spared: dict[str, int] = {}
        """The size of each file before the code that runs again has opened it."""
        self._after_earlier_loop: dict[str, tuple[LogPoint, LogPoint]] = {}
        """For each log, the points at which a loop has ended first and last."""
        self.named_as_lost: list[str] = []
        """The logs of which the user knows that a new machine lacks some lines."""

    def has(self, path: str) -> bool:
        """Whether this process has opened ``path`` as a file that may be a log."""
        return path in self._open

    def spare(self, path: str) -> None:
        """Remembers a log's current size. Call it before code that is rerun on resume opens the log."""
        with contextlib.suppress(OSError):
            self._spared.setdefault(path, os.path.getsize(path))

    def add_file(self, path: str, mode: str, file: Any, *, is_new: bool) -> None:
        """Starts tracking a file that the script has just opened and that may be a log."""
        is_known = path in self._truncated or path in self._appended
        has_room = is_known or len(self._truncated) + len(self._appended) < MOST_FILES
        is_regular = False
        # The script's call of open has succeeded, and must not fail here.
        with contextlib.suppress(OSError):
            is_regular = has_room and stat.S_ISREG(os.fstat(file.fileno()).st_mode)
        if not is_regular:
            return
        self._open[path] = file
        self._new.update([path] * is_new)
        (self._appended if "a" in mode else self._truncated).add(path)
        if "a" not in mode:
            self._appends.end_range(path)
        elif path in self._truncated:
            self._take_for_log(path)
        elif path.endswith(NO_MARKERS):
            self._mark(path, "table")
        if "a" in mode or path in self._sizes:
            self._changed.add(path)
        if "a" in mode or path in self._spared or path in self._marked or self._journal.is_log(path):
            self._follow_writes(path, file)
        self._continue_parent(path)

    def add_file_of_fork(self, path: str, file: Any) -> None:
        """Records the writes to a text file that a fork has just opened with "a"."""
        if os.path.isfile(path):
            self._follow_writes(path, file, is_of_fork=True)

    def before_leaving(self, path: str) -> None:
        """Notes that the script removes, renames or replaces a file. A log then lacks its earlier lines by right."""
        self._appends.end_range(path)
        if path in self._sizes:
            self._changed.add(path)
            self._mark_unrecorded(path)

    def before_rename(self, source: str, target: str) -> None:
        """Notes that the script renames a file, which may be the rotation of a log."""
        old, new = parsed(source), parsed(target)
        if old.log == new.log and old.number is not None and new.number == old.number + 1 and self._is_log(old.log):
            self._copies.before_shift(old.log)
        self.before_deletion(target)

    def before_deletion(self, path: str) -> None:
        """Notes that the script removes or replaces a file, which may be the oldest copy of a log."""
        name = parsed(path)
        if name.number is not None and not name.compression and self._is_log(name.log) and os.path.isfile(path):
            self._copies.before_deletion(name.log, path)

    def _is_log(self, path: str) -> bool:
        return path in self._marked or self._journal.is_log(path)

    def finish(self) -> None:
        """Completes the logs of a run that has finished."""
        self.flush()
        self._accept_first_lines()
        self._copies.finish()

    def add_event_file(self, path: str, writer: Any) -> None:
        """Starts tracking a new TensorBoard event file, which no other process writes to."""
        self._open[path] = writer
        self._changed.add(path)
        self._note_write(path)
        self._mark(path, "events")
        self._continue_parent(path)

    def note_writes(self) -> None:
        """Notes that the present stage writes the open files and the logs, without opening them."""
        self._forked.clear()
        for path in self._open_paths() | self._marked:
            self._note_write(path)
        with contextlib.suppress(OSError):
            self._appends.follow_rank()
            self._appends.attach_disk()

    def sizes(self) -> dict[str, int]:
        """Flushes the logs, and returns their sizes by path for ``Metadata.logs``."""
        are_open = self._open_paths()
        if self._position.phase not in REPLAY:
            self._contended.clear()
        for path in are_open & (self._truncated | self._new | self._lent.paths):
            self._take_for_log(path)
        self._accept_first_lines()
        if self._position.phase in IN_LOOP:
            self._follow_forks()
        changed, self._changed = self._changed | are_open, set(are_open)
        for path in changed:
            self._sizes.pop(path, None)
            self._note_write(path)
            with contextlib.suppress(OSError, ValueError):
                self._flush(path)
                self._measure(path)
                if path not in self._appended:
                    self._check_sole_writer(path, self._sizes[path])
        return {self._record.portable(path): size for path, size in self._sizes.items()}

    def _accept_first_lines(self) -> None:
        """Makes logs of the files with a single line. No failure has followed it, so it is no marker."""
        while self._with_first_line:
            self._mark(self._with_first_line.pop(), "table")

    def _follow_forks(self) -> None:
        for path, is_of_loader in self._forked.paths().items():
            self._mark(path, "table")
            self._changed.add(path)
            if is_of_loader:
                # A worker is some batches ahead, and a resume loads those again.
                cause = f"the position of a loader's worker in {shown_path(path)}"
                note_obstacle(Obstacle(cause, Rung.REPLAY, is_certain=False))

    def ends(self) -> dict[str, int]:
        """Returns ``Metadata.log_ends``. Call it after `sizes`."""
        return {self._record.portable(path): end for path, end in self._ends.items() if path in self._sizes}

    def _measure(self, path: str) -> None:
        self._sizes[path] = size = os.path.getsize(path)
        self._ends.pop(path, None)
        if (end := _end_of(path, size)) is not None:
            self._ends[path] = end

    def flush(self) -> None:
        """Flushes the logs that are still open."""
        for path in self._open_paths():
            with contextlib.suppress(OSError, ValueError):
                self._flush(path)

    def give_back(self, saved: Mapping[str, int], ends: Mapping[str, int], snapshot_at: float) -> None:
        """Restores the lines of a snapshot that a resume from an earlier one has cut off. Call it before `resume`.

        That resume may have been refused for an edit, and have written other lines in their place.
        """
        missing = saved.keys() & ends.keys()
        for piece in self._aside.taken_since(snapshot_at):
            with contextlib.suppress(OSError, ValueError):
                if piece.path in missing and self._put_back(piece, saved[piece.path], ends[piece.path], snapshot_at):
                    missing.remove(piece.path)

    def _put_back(self, piece: Piece, size: int, end: int, snapshot_at: float) -> bool:
        """Fills a log up to ``size`` bytes from ``piece``, if it then has the checksum ``end``. Returns if it did."""
        path = self._record.absolute(piece.path)
        if piece.start >= size:
            return False
        with self._aside.file_of(piece).open("rb") as kept:
            lines = kept.read(size - piece.start)
        before = _bytes_before(path, piece.start) if piece.start else b""
        if zlib.crc32((before + lines)[-END_BYTES:]) != end:
            return False
        if os.path.exists(path):
            self._flush(path)
            self._cut_back(path, LogPoint(piece.at, piece.start), is_same=True)
        with io.FileIO(path, "a") as raw, io.BufferedWriter(raw) as file:
            # Another writer's lines may have prevented the cut.
            if file.tell() != piece.start:
                return False
            self._appends.before_write(path, piece.start, lines, at=snapshot_at)
            self._appends.end_range(path)
            file.write(lines)
        return True

    def resume(
        self, saved: Mapping[str, int], ends: Mapping[str, int], snapshot_at: float, *, is_of_parent: bool = False
    ) -> None:
        """Takes the logs back to ``saved``, a result of `sizes`. One that lacks earlier lines is a known loss."""
        sizes = {self._record.absolute(path): size for path, size in saved.items()}
        self._ends |= {self._record.absolute(path): end for path, end in ends.items()}
        lacking: list[str] = []
        for path in sorted(sizes.keys() | self._spared.keys() | self._earlier_logs()):
            with contextlib.suppress(OSError, ValueError):
                self._flush(path)
                if self._parent.is_unchanged(path) or (is_of_parent and path in sizes):
                    is_later = path not in sizes and os.path.getmtime(path) > snapshot_at
                    if path in sizes or (is_later and path in self._journal.marks["events"]):
                        self._of_parent[path] = self._sizes[path] = sizes.get(path, 0)
                    continue
                self._note_write(path)
                if not self._resume_log(path, LogPoint(snapshot_at, sizes.get(path))):
                    lacking.append(path)
                self._go_on(path)
        for path in list(self._open) if self._of_parent else ():
            self._continue_parent(path)
        self._cut_logs_of_others(sizes.keys() | self._spared.keys(), LogPoint(snapshot_at, None))
        self._spared.clear()
        self._note_absent_curves(sizes)
        self._report([path for path in lacking if path not in self.named_as_lost])

    def _resume_log(self, path: str, point: LogPoint) -> bool:
        """Takes a log back to ``point``, and returns whether it has the lines from before."""
        self._prepare_cut(path, point)
        size = os.path.getsize(path)
        is_same = point.size is not None and size >= point.size
        if is_same and path in self._ends:
            is_same = _end_of(path, point.size or 0) == self._ends[path]
        if path in self._journal.marks["events"]:
            if point.size and is_same:
                self._truncate(path, point.size)
            elif not point.size and (point.size == 0 or os.path.getmtime(path) > point.at):
                self._aside.remove(path)
            return True
        if not self._journal.is_log(path):
            self._resume_other_file(path, point)
            return True
        if point.size is None and path in self._truncated and self._cutter.has_begun_after(path, point):
            # At that point, the file had only what the setup code has just written again.
            self._cutter.cut_earlier_attempts(path, self._old_size(path), floor=0)
            return True
        is_lacking = bool(point.size) and not is_same and path not in self._unrecorded
        if is_lacking and self._cutter.lacks_lines(path, point, self._old_size(path)):
            return False
        self._cut_back(path, point, is_same=is_same)
        if not self._cutter.is_shared(path) and not self._undo_rotations(path, point, is_same=is_same):
            note_lost(f"the earlier lines of {shown_path(path)}, which rotation has deleted or compressed")
        return True

    def _prepare_cut(self, path: str, point: LogPoint) -> None:
        """Creates a log that is absent because the script has rotated it, so that its copies are cut."""
        self._cutter.cut_copies.clear()
        if not os.path.lexists(path) and self._is_made_by_run(path) and self._copies.to_cut(path, point.at):
            fill(path, [])

    def _undo_rotations(self, path: str, point: LogPoint, *, is_same: bool) -> bool:
        """Gives the parts of a log that was cut the names that they had at ``point``. Returns False if one is lost."""
        if is_same or not point.size or path not in self._ends:
            self._copies.close_gaps(path, point.at)
            return bool(point.size) or not self._copies.has_compressed_lines(path, point.at)
        size = point.size
        if self._copies.rotate_back(path, lambda part: _end_of(part, size) == self._ends[path]):
            return True
        # A copy with a date is not moved back, because the clock has moved on.
        is_deleted = any(parsed(copy).number is not None for copy in self._cutter.cut_copies)
        return not is_deleted and not self._copies.has_compressed_lines(path, point.at - CLOCK_SLACK)

    def _undo_all_rotations(self, path: str) -> None:
        """Like `_undo_rotations`, for a cut to the start. Only the first part may have lines from before the run."""
        if self._is_made_by_run(path):
            self._copies.remove_compressed(path)
        if (cut := self._cutter.cut_copies) and not self._copies.rotate_back(path, cut.__contains__):
            self._copies.close_gaps(path, START.at)

    def _resume_other_file(self, path: str, point: LogPoint) -> None:
        """Takes the repeated setup's lines out of a file that is no log so far, and remembers a possible marker."""
        journal = self._journal
        # A setup that was cut short may continue a download, and a script may count its starts with single bytes.
        is_repeated = path in self._spared and journal.has_updated and path not in journal.marks["input"]
        if is_repeated and self._old_size(path) and (journal.is_changed_after(path, 0) or _last_lines(path)):
            self._cutter.cut_this_attempt(path, self._spared[path])
        if journal.is_changed_after(path, 0) and self._cutter.has_later_lines(path, point):
            self._first_lines[path] = _last_lines(path), point

    def _cut_back(self, path: str, point: LogPoint, *, is_same: bool) -> None:
        """Takes out this rank's lines after ``point``. ``is_same`` says whether the bytes before it are unchanged."""
        if point.size is not None and is_same and self._is_cut_whole(path):
            self._cutter.cut_all(path, point, os.path.getsize(path), self._spared.get(path))
        else:
            self._cutter.cut(path, point, self._old_size(path), floor=point.size if is_same else None)
        self._remove_if_unused(path)

    def _is_cut_whole(self, path: str) -> bool:
        """Whether a log that the script has emptied may have lines of the job for which no ranges are known."""
        is_shared = path in self._appended and len(self._journal.writers.get(path, ())) > 1
        if path not in self._truncated or is_shared:
            return False
        return path in self._unrecorded or self._cutter.may_have_unknown_lines(path, self._old_size(path))

    def _cut_logs_of_others(self, done: Collection[str], point: LogPoint) -> None:
        """Takes this rank's lines out of the files that it has not made, or that had no line at ``point``."""
        for path in sorted(self._journal.first.keys() - done):
            with contextlib.suppress(OSError, ValueError):
                if not self._cutter.has_later_lines(path, point) or self._parent.is_unchanged(path):
                    continue
                if self._journal.is_log(path):
                    self._cutter.cut(path, point, self._old_size(path))
                    self._remove_if_unused(path)
                else:
                    self._resume_other_file(path, point)

    def _report(self, lacking: list[str]) -> None:
        absent = []
        for path in lacking:
            with contextlib.suppress(OSError):
                if path not in self._new and self._cutter.is_damaged(path, self._old_size(path)):
                    note_lost(f"the earlier lines of {shown_path(path)}")
                else:
                    absent.append(shown_path(path))
        if absent:
            tell_user(f"these logs were deleted or are on another host, so they begin again here: {some(absent, ', ')}")
        self._cutter.name_doubts()

    def _old_size(self, path: str) -> int:
        return self._spared.get(path, 0 if path in self._new else os.path.getsize(path))

    def take_over(self, path: str) -> None:
        """Continues behind the lines that a log has got from the run's parent."""
        if (file := self._open.get(path)) and not file.closed:
            file.seek(0, os.SEEK_END)
            self._mark(path, "log")
        self._appends.end_range(path)
        self._changed.add(path)

    def _go_on(self, path: str) -> None:
        self._appends.end_range(path)
        self._measure(path)
        self._stop_appending(path)
        self._note_header(path)

    def _continue_parent(self, opened: str) -> None:
        """Cuts the parent's log that the script has opened, or the parent's event files beside a new one."""
        if not self._of_parent:
            return
        events = self._journal.marks["events"] if EVENTS in opened else set[str]()
        beside = (path for path in events if os.path.dirname(path) == os.path.dirname(opened))
        for path in self._of_parent.keys() & {opened, *beside}:
            size = self._of_parent.pop(path)
            with contextlib.suppress(OSError, ValueError):
                self._flush(path)
                if self._ends.get(path, found := _end_of(path, size)) != found:
                    self._find_lines_of_parent(path, size)
                elif self._parent.has_own_log(path) and size < (end := os.path.getsize(path)):
                    # The parent's whole file is kept, so the lines need no second copy.
                    self._aside.cut(path, size, end, repeated_from=size)
                self._go_on(path)

    def _find_lines_of_parent(self, path: str, size: int) -> None:
        """Gives a log that another run has changed the parent's first ``size`` bytes again, if a copy has them."""
        copies = self._parent.copies_of(path) if self._parent.has_own_log(path) else []
        if copy := next((each for each in copies if _end_of(each, size) == self._ends[path]), ""):
            self._parent.before_write(path)
            fill_from(path, copy, size)
        else:
            tell_user(f"{shown_path(path)} is continued, but it no longer has the lines that the parent wrote")

    def _note_header(self, path: str) -> None:
        """Remembers a table's header line, so that a second write of it can be dropped.

        A logger that makes its ``csv.writer`` with the first row would write the header once more.
        """
        if path.endswith((".csv", ".tsv")) and path in self._spared and path in self._open_paths():
            with open(path, "rb") as file:
                # A script that repeats its header does so early, and a log can have gigabytes.
                header, *rows = file.readlines(BLOCK) or [b""]
                if header and not NUMBER.search(header) and header not in rows:
                    self._headers[path] = header

    def pass_loop(self, saved: Mapping[str, int], ended_at: float) -> None:
        """Notes the `sizes` from the end of a loop that has ended again. Its lines stay if the next one starts over."""
        self.flush()
        self._after_earlier_loop = {}
        for path, size in saved.items():
            with contextlib.suppress(OSError):
                path = self._record.absolute(path)
                self._appends.end_range(path)
                last = LogPoint(time.time(), max(size, os.path.getsize(path)))
                self._after_earlier_loop[path] = LogPoint(ended_at, size), last

    def start_over(self, *, is_from_start: bool) -> None:
        """Removes the lines of earlier attempts when there is no state to restore.

        Args:
            is_from_start: False if the script may resume from its own checkpoint, and so needs its appended lines.
        """
        paths = self._spared.keys() | self._earlier_logs() | self._after_earlier_loop.keys()
        for path in sorted(paths):
            with contextlib.suppress(OSError, ValueError):
                self._flush(path)
                if is_from_start:
                    self._prepare_cut(path, START)
                if is_from_start and path in self._after_earlier_loop:
                    self._cut_to_earlier_loop(path, *self._after_earlier_loop[path])
                elif path in self._journal.marks["events"] and is_from_start:
                    self._aside.remove(path)
                elif path in self._truncated and (self._is_cut_whole(path) or not self._cutter.knows_start(path)):
                    self._cutter.cut_all(path, START, self._spared.get(path, 0), self._spared.get(path))
                elif path in self._truncated:
                    self._cutter.cut_earlier_attempts(path, self._old_size(path), floor=0)
                elif is_from_start and self._journal.is_log(path):
                    header = self._header_to_keep(path)
                    if self._cutter.knows_start(path):
                        # If it is a row after all, the first step writes it again.
                        self._headers[path] = header
                    self._cutter.cut_earlier_attempts(path, self._old_size(path), floor=len(header))
                    self._undo_all_rotations(path)
                    self._remove_if_unused(path)
                elif is_from_start:
                    self._resume_other_file(path, START)
                self._appends.end_range(path)
                self._stop_appending(path)
        if is_from_start and not self._after_earlier_loop:
            self._cut_logs_of_others(paths, START)
        self._cutter.name_doubts()
        self._spared.clear()
        self._note_absent_curves({})

    def _cut_to_earlier_loop(self, path: str, first: LogPoint, last: LogPoint) -> None:
        if path in self._journal.marks["events"] or self._is_cut_whole(path):
            if last.size is not None and last.size <= os.path.getsize(path):
                self._cutter.cut_all(path, first, last.size, self._spared.get(path), until=last.at)
        elif self._journal.is_log(path):
            self._cutter.cut(path, first, self._old_size(path), until=last.at)
            if self._cutter.cut_copies:
                self._copies.rotate_back(path, self._cutter.cut_copies.__contains__)
        self._measure(path)

    def _note_absent_curves(self, sizes: Mapping[str, int]) -> None:
        """Lets snapshots say how much of each absent event file counts. A machine that is used again may have it."""
        for path in self._earlier_logs() & self._journal.marks["events"]:
            if not os.path.lexists(path):
                self._sizes[path] = sizes.get(path, 0)

    def _header_to_keep(self, path: str) -> bytes:
        """Returns a table's header if it must stay: this attempt saw the file, and has written none."""
        with open(path, "rb") as file:
            first, *rows = file.readlines(BLOCK) or [b""]
        shape = shape_of(first)
        if any(row != first and shape_of(row) == shape for row in rows):
            return b""
        may_be_header = path.endswith((".csv", ".tsv")) or not (first.startswith(b"{") or NUMBERS.search(first))
        is_seen = path in self._spared or not self._journal.has_updated
        is_header = may_be_header and not NUMBER.search(first) and not self._cutter.is_written_again(path, first)
        return first if is_header and is_seen else b""

    def undo(self) -> None:
        """Removes what this attempt's setup code appended, after the logs turn out to belong to another run."""
        for path, size in self._spared.items():
            with contextlib.suppress(OSError, ValueError):
                self._flush(path)
                self._cutter.cut_this_attempt(path, size)

    def _truncate(self, path: str, size: int) -> None:
        self._aside.cut(path, size, os.path.getsize(path), repeated_from=self._spared.get(path))

    def _remove_if_unused(self, path: str) -> None:
        """Removes an empty log that the run has made. The script may write its header only if there is no file."""
        is_unused = path not in self._truncated | self._appended and not self._cutter.is_shared(path)
        if self._is_made_by_run(path) and is_unused and not os.path.getsize(path):
            self._aside.remove(path)

    def _is_made_by_run(self, path: str) -> bool:
        return path in self._journal.first and self._journal.first[path].is_new

    def _earlier_logs(self) -> set[str]:
        journal = self._journal
        return {
            path for path, first in journal.first.items() if first.rank == self._record.rank and journal.is_log(path)
        }

    def _take_for_log(self, path: str) -> None:
        """Makes a log of a file that this process has made or emptied, and records the lines that it has so far."""
        if path in self._marked:
            return
        self._mark(path, "log")
        file = self._open.get(path)
        if (
            file is None
            or path in self._spared
            or path in self._journal.marks["events"]
            or _raw(file) in self._followed
        ):
            return
        with contextlib.suppress(OSError, ValueError):
            self._flush(path)
            if self._follow_writes(path, file) and self._appends.end_of(path) is None:
                self._cutter.claim_beginning(path)

    def _follow_writes(self, path: str, file: Any, *, is_of_fork: bool = False) -> bool:
        """Records the writes to an open file, unless it is binary and no log so far. Returns whether it does."""
        raw = _raw(file)
        is_text = isinstance(file, io.TextIOBase)
        appends = "a" in file.mode
        if not (appends or is_text or path.endswith(".csv")):
            return False
        if raw in self._followed:
            return True
        self._followed.add(raw)
        # A strong reference would be a cycle, which keeps the file open after the script has dropped it.
        descriptor, weak, pid = raw.fileno(), weakref.ref(raw), None if is_of_fork else os.getpid()

        def write_through(data: bytes) -> int:
            return io.FileIO.write(file, data) if (file := weak()) else os.write(descriptor, data)

        def write_and_record(data: bytes) -> int:
            size = None
            with contextlib.suppress(OSError):
                self._lent.claim(path)
                size = os.fstat(descriptor).st_size
                if os.getpid() != pid:
                    if is_text and b"\n" in data:
                        self._forked.add(path)
                elif not appends:
                    self._check_sole_writer(path, size)
                elif path not in self._marked and self._position.stage and (not is_text or b"\n" in data):
                    size = self._note_line(path, size, data)
                self._appends.before_write(path, size, data)
            count = write_through(data)
            with contextlib.suppress(OSError):
                self._lent.go_on(path)
                offset = os.lseek(descriptor, 0, os.SEEK_CUR) - count
                if size is not None and (offset, count) != (size, len(data)):
                    self._appends.correct_write(path, offset, data[:count])
                    if not appends:
                        self._mark_unrecorded(path)
            return count

        def write(given: Buffer) -> int:
            data = memoryview(given).tobytes()
            if (header := self._headers.pop(path, b"")) and data.startswith(header):
                return len(header)
            is_fork = os.getpid() != pid
            if not data or (not appends and (is_fork or path in self._unrecorded)):
                return write_through(data)
            if is_fork or path not in self._contended:
                return write_and_record(data)
            with self._appends.locked():
                # Another rank's cut may have moved the last range.
                self._appends.end_range(path)
                return write_and_record(data)

        raw.write = write
        if appends and is_text and not is_of_fork:
            self._lent.watch(path, raw)
        return True

    def _note_lent(self, path: str) -> None:
        if self._position.stage:
            self._mark(path, "table")

    def _check_sole_writer(self, path: str, size: int) -> None:
        """Notes if a file that is open with "w", and has ``size`` bytes, has got some in another way."""
        if self._appends.end_of(path) not in (None, size):
            self._mark_unrecorded(path)

    def _mark_unrecorded(self, path: str) -> None:
        if path not in self._unrecorded:
            self._unrecorded.add(path)
            self._record.add(Marked(self._record.portable(path), "unrecorded"))

    def _note_line(self, path: str, size: int, line: bytes) -> int:
        """Takes a file of ``size`` bytes for a log, because training appends ``line`` to it. Returns its new size."""
        if first_line := self._first_lines.pop(path, None):
            earlier, point = first_line
            if shape_of(earlier) == shape_of(line):
                # The repeated step writes it again, so it is no marker.
                self._cutter.cut(path, point, size)
                self._mark(path, "table")
                return os.path.getsize(path)
        if size or line.startswith(b'{"') or line.count(b"\n") > 1:
            self._mark(path, "table")
        else:
            # If a failure follows at once, this may be the marker by which the script fails only once.
            self._with_first_line.add(path)
        return size

    def _stop_appending(self, path: str) -> None:
        # A new file may have got the lines of a rotated copy. A handler rotates it by its position.
        may_have_changed = path in self._spared or (path in self._new and path in self._appended)
        if may_have_changed and (file := self._open.get(path)) and not file.closed:
            if "a" not in file.mode:
                fcntl.fcntl(file, fcntl.F_SETFL, fcntl.fcntl(file, fcntl.F_GETFL) & ~os.O_APPEND)
            file.seek(0, os.SEEK_END)
            self._lent.go_on(path)

    def _mark(self, path: str, mark: Literal["log", "table", "events"]) -> None:
        if path not in self._marked:
            self._marked.add(path)
            if not self._journal.is_log(path):
                self._record.add(Marked(self._record.portable(path), mark))

    def _open_paths(self) -> set[str]:
        # Another thread may open a log meanwhile, which items() would not survive.
        files = ((known.key, known()) for known in self._open.valuerefs())
        return {path for path, file in files if file and not getattr(file, "closed", False)}

    def _flush(self, path: str) -> None:
        if (file := self._open.get(path)) and not getattr(file, "closed", False):
            file.flush()
            self._lent.claim(path)


def _raw(file: Any) -> Any:
    buffer = getattr(file, "buffer", file)
    return getattr(buffer, "raw", buffer)


def _last_lines(path: str) -> bytes:
    """Returns the last bytes of a file if they end a line."""
    last = _bytes_before(path, os.path.getsize(path))
    return last if last.endswith(b"\n") else b""


def _end_of(path: str, size: int) -> int | None:
    """Returns a checksum of the last of a file's first ``size`` bytes, or None if it can't be read."""
    with contextlib.suppress(OSError):
        return zlib.crc32(_bytes_before(path, size))
    return None


def _bytes_before(path: str, offset: int) -> bytes:
    with io.FileIO(path) as file:
        return os.pread(file.fileno(), min(offset, END_BYTES), max(offset - END_BYTES, 0))
