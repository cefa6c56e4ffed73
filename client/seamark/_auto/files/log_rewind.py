"""Takes the script's logs back to the restored step, so that each step appears in them once.

A resume takes out the ranges that came after its snapshot. The lines of other writers stay.
"""

from __future__ import annotations

import contextlib
import io
import os
import time
import zlib
from collections.abc import Collection, Mapping

from seamark._auto.files.aside import BLOCK, Aside, fill
from seamark._auto.files.journal import CLOCK_SLACK, Journal
from seamark._auto.files.log_copies import parsed
from seamark._auto.files.logs import END_BYTES, NUMBER, Logs, bytes_before, checksum_of_end
from seamark._auto.files.parent_files import ParentFiles
from seamark._auto.files.ranges import NUMBERS, START, LogPoint, shape_of
from seamark._auto.record.events import RunRecord
from seamark._auto.record.pieces import Piece
from seamark._base.shown_paths import shown_path
from seamark._state.known_losses import note_lost
from seamark._worker.connection.notices import some, tell_user


class LogRewind:
    """Decides where each of the `Logs` is cut. An I/O error in doing so never stops training."""

    def __init__(self, logs: Logs, record: RunRecord, journal: Journal, aside: Aside, parent: ParentFiles) -> None:
        self._logs = logs
        self._record = record
        self._journal = journal
        self._aside = aside
        self._parent = parent
        self._appends = logs.appends
        self._copies = logs.copies
        self._cutter = logs.cutter
        self._after_earlier_loop: dict[str, tuple[LogPoint, LogPoint]] = {}
        """For each log, the points at which a loop has ended first and last."""
        self.named_as_lost: list[str] = []
        """The logs of which the user knows that a new machine lacks some lines."""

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
        before = bytes_before(path, piece.start) if piece.start else b""
        if zlib.crc32((before + lines)[-END_BYTES:]) != end:
            return False
        if os.path.exists(path):
            self._logs.flush_file(path)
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
        """Takes the logs back to ``saved``, a result of `Logs.sizes`. One that lacks earlier lines is a known loss."""
        sizes = {self._record.absolute(path): size for path, size in saved.items()}
        self._logs.known_ends |= {self._record.absolute(path): end for path, end in ends.items()}
        lacking: list[str] = []
        with self._copies.listings.kept():
            for path in sorted(sizes.keys() | self._logs.spared.keys() | self._earlier_logs()):
                with contextlib.suppress(OSError, ValueError):
                    self._logs.flush_file(path)
                    if self._parent.is_unchanged(path) or (is_of_parent and path in sizes):
                        is_later = path not in sizes and os.path.getmtime(path) > snapshot_at
                        if path in sizes or (is_later and path in self._journal.marks["events"]):
                            self._logs.add_log_of_parent(path, sizes.get(path, 0))
                        continue
                    self._logs.note_write(path)
                    if not self._resume_log(path, LogPoint(snapshot_at, sizes.get(path))):
                        lacking.append(path)
                    self._logs.go_on(path)
            self._logs.continue_open_logs_of_parent()
            self._cut_logs_of_others(sizes.keys() | self._logs.spared.keys(), LogPoint(snapshot_at, None))
        self._logs.spared.clear()
        self._note_absent_curves(sizes)
        self._report([path for path in lacking if path not in self.named_as_lost])

    def _resume_log(self, path: str, point: LogPoint) -> bool:
        """Takes a log back to ``point``, and returns whether it has the lines from before."""
        self._prepare_cut(path, point)
        size = os.path.getsize(path)
        is_same = point.size is not None and size >= point.size
        if is_same and path in self._logs.known_ends:
            is_same = checksum_of_end(path, point.size or 0) == self._logs.known_ends[path]
        if path in self._journal.marks["events"]:
            if point.size and is_same:
                self._truncate(path, point.size)
            elif not point.size and (point.size == 0 or os.path.getmtime(path) > point.at):
                self._aside.remove(path)
            return True
        if not self._journal.is_log(path):
            self._resume_other_file(path, point)
            return True
        if point.size is None and path in self._logs.truncated and self._cutter.has_begun_after(path, point):
            # At that point, the file had only what the setup code has just written again.
            self._cutter.cut_earlier_attempts(path, self._old_size(path), floor=0)
            return True
        is_lacking = bool(point.size) and not is_same and path not in self._logs.writes.unrecorded
        if is_lacking and self._cutter.lacks_lines(path, point, self._old_size(path)):
            return False
        self._cut_back(path, point, is_same=is_same)
        if not self._cutter.is_shared(path) and not self._undo_rotations(path, point, is_same=is_same):
            note_lost(f"the earlier lines of {shown_path(path)}, which rotation has deleted or compressed")
        return True

    def _prepare_cut(self, path: str, point: LogPoint) -> None:
        """Creates a log that is absent because the script has rotated it, so that its copies are cut."""
        self._cutter.cut_copies.clear()
        if not os.path.lexists(path) and self._logs.is_made_by_run(path) and self._copies.to_cut(path, point.at):
            fill(path, [])

    def _undo_rotations(self, path: str, point: LogPoint, *, is_same: bool) -> bool:
        """Gives the parts of a log that was cut the names that they had at ``point``. Returns False if one is lost."""
        if is_same or not point.size or path not in self._logs.known_ends:
            self._copies.close_gaps(path, point.at)
            return bool(point.size) or not self._copies.has_compressed_lines(path, point.at)
        size = point.size
        if self._copies.rotate_back(path, lambda part: checksum_of_end(part, size) == self._logs.known_ends[path]):
            return True
        # A copy with a date is not moved back, because the clock has moved on.
        is_deleted = any(parsed(copy).number is not None for copy in self._cutter.cut_copies)
        return not is_deleted and not self._copies.has_compressed_lines(path, point.at - CLOCK_SLACK)

    def _undo_all_rotations(self, path: str) -> None:
        """Like `_undo_rotations`, for a cut to the start. Only the first part may have lines from before the run."""
        if self._logs.is_made_by_run(path):
            self._copies.remove_compressed(path)
        if (cut := self._cutter.cut_copies) and not self._copies.rotate_back(path, cut.__contains__):
            self._copies.close_gaps(path, START.at)

    def _resume_other_file(self, path: str, point: LogPoint) -> None:
        """Takes the repeated setup's lines out of a file that is no log so far, and remembers a possible marker."""
        journal = self._journal
        # A setup that was cut short may continue a download, and a script may count its starts with single bytes.
        is_repeated = path in self._logs.spared and journal.has_updated and path not in journal.marks["input"]
        if is_repeated and self._old_size(path) and (journal.is_changed_after(path, 0) or _last_lines(path)):
            self._cutter.cut_this_attempt(path, self._logs.spared[path])
        if journal.is_changed_after(path, 0) and self._cutter.has_later_lines(path, point):
            self._logs.first_lines[path] = _last_lines(path), point

    def _cut_back(self, path: str, point: LogPoint, *, is_same: bool) -> None:
        """Takes out this rank's lines after ``point``. ``is_same`` says whether the bytes before it are unchanged."""
        if point.size is not None and is_same and self._is_cut_whole(path):
            self._cutter.cut_all(path, point, os.path.getsize(path), self._logs.spared.get(path))
        else:
            self._cutter.cut(path, point, self._old_size(path), floor=point.size if is_same else None)
        self._remove_if_unused(path)

    def _is_cut_whole(self, path: str) -> bool:
        """Whether a log that the script has emptied may have lines of the job for which no ranges are known."""
        is_shared = path in self._logs.appended and len(self._journal.writers.get(path, ())) > 1
        if path not in self._logs.truncated or is_shared:
            return False
        return path in self._logs.writes.unrecorded or self._cutter.may_have_unknown_lines(path, self._old_size(path))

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
                if path not in self._logs.new and self._cutter.is_damaged(path, self._old_size(path)):
                    note_lost(f"the earlier lines of {shown_path(path)}")
                else:
                    absent.append(shown_path(path))
        if absent:
            tell_user(f"these logs were deleted or are on another host, so they begin again here: {some(absent, ', ')}")
        self._cutter.name_doubts()

    def _old_size(self, path: str) -> int:
        return self._logs.spared.get(path, 0 if path in self._logs.new else os.path.getsize(path))

    def pass_loop(self, saved: Mapping[str, int], ended_at: float) -> None:
        """Notes the sizes from the end of a loop that has ended again. Its lines stay if the next one starts over."""
        self._logs.flush()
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
        paths = self._logs.spared.keys() | self._earlier_logs() | self._after_earlier_loop.keys()
        with self._copies.listings.kept():
            for path in sorted(paths):
                with contextlib.suppress(OSError, ValueError):
                    self._start_log_over(path, is_from_start=is_from_start)
            if is_from_start and not self._after_earlier_loop:
                self._cut_logs_of_others(paths, START)
        self._cutter.name_doubts()
        self._logs.spared.clear()
        self._note_absent_curves({})

    def _start_log_over(self, path: str, *, is_from_start: bool) -> None:
        self._logs.flush_file(path)
        if is_from_start:
            self._prepare_cut(path, START)
        if is_from_start and path in self._after_earlier_loop:
            self._cut_to_earlier_loop(path, *self._after_earlier_loop[path])
        elif path in self._journal.marks["events"] and is_from_start:
            self._aside.remove(path)
        elif path in self._logs.truncated and (self._is_cut_whole(path) or not self._cutter.knows_start(path)):
            self._cutter.cut_all(path, START, self._logs.spared.get(path, 0), self._logs.spared.get(path))
        elif path in self._logs.truncated:
            self._cutter.cut_earlier_attempts(path, self._old_size(path), floor=0)
        elif is_from_start and self._journal.is_log(path):
            header = self._header_to_keep(path)
            if self._cutter.knows_start(path):
                # If it is a row after all, the first step writes it again.
                self._logs.writes.headers[path] = header
            self._cutter.cut_earlier_attempts(path, self._old_size(path), floor=len(header))
            self._undo_all_rotations(path)
            self._remove_if_unused(path)
        elif is_from_start:
            self._resume_other_file(path, START)
        self._appends.end_range(path)
        self._logs.stop_appending(path)

    def _cut_to_earlier_loop(self, path: str, first: LogPoint, last: LogPoint) -> None:
        if path in self._journal.marks["events"] or self._is_cut_whole(path):
            if last.size is not None and last.size <= os.path.getsize(path):
                self._cutter.cut_all(path, first, last.size, self._logs.spared.get(path), until=last.at)
        elif self._journal.is_log(path):
            self._cutter.cut(path, first, self._old_size(path), until=last.at)
            if self._cutter.cut_copies:
                self._copies.rotate_back(path, self._cutter.cut_copies.__contains__)
        self._logs.measure(path)

    def _note_absent_curves(self, sizes: Mapping[str, int]) -> None:
        """Lets snapshots say how much of each absent event file counts. A machine that is used again may have it."""
        for path in self._earlier_logs() & self._journal.marks["events"]:
            if not os.path.lexists(path):
                self._logs.known_sizes[path] = sizes.get(path, 0)

    def _header_to_keep(self, path: str) -> bytes:
        """Returns a table's header if it must stay: this attempt saw the file, and has written none."""
        with open(path, "rb") as file:
            first, *rows = file.readlines(BLOCK) or [b""]
        shape = shape_of(first)
        if any(row != first and shape_of(row) == shape for row in rows):
            return b""
        may_be_header = path.endswith((".csv", ".tsv")) or not (first.startswith(b"{") or NUMBERS.search(first))
        is_seen = path in self._logs.spared or not self._journal.has_updated
        is_header = may_be_header and not NUMBER.search(first) and not self._cutter.is_written_again(path, first)
        return first if is_header and is_seen else b""

    def undo(self) -> None:
        """Removes what this attempt's setup code appended, after the logs turn out to belong to another run."""
        for path, size in self._logs.spared.items():
            with contextlib.suppress(OSError, ValueError):
                self._logs.flush_file(path)
                self._cutter.cut_this_attempt(path, size)

    def _truncate(self, path: str, size: int) -> None:
        self._aside.cut(path, size, os.path.getsize(path), repeated_from=self._logs.spared.get(path))

    def _remove_if_unused(self, path: str) -> None:
        """Removes an empty log that the run has made. The script may write its header only if there is no file."""
        is_opened = path in self._logs.truncated or path in self._logs.appended
        is_unused = not is_opened and not self._cutter.is_shared(path)
        if self._logs.is_made_by_run(path) and is_unused and not os.path.getsize(path):
            self._aside.remove(path)

    def _earlier_logs(self) -> set[str]:
        journal = self._journal
        return {
            path for path, first in journal.first.items() if first.rank == self._record.rank and journal.is_log(path)
        }


def _last_lines(path: str) -> bytes:
    """Returns the last bytes of a file if they end a line."""
    last = bytes_before(path, os.path.getsize(path))
    return last if last.endswith(b"\n") else b""
