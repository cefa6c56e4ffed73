"""Finds out which of the script's files are logs, and measures them for each snapshot.

A log opened with "w" would lose its lines, so it is opened for appending until training resumes. `LogWrites` records
each write, and `LogRewind` takes the logs back to a snapshot.
"""

from __future__ import annotations

import contextlib
import fcntl
import io
import os
import re
import stat
import weakref
import zlib
from collections.abc import Callable
from typing import Any, Literal

from seamark._auto.files.appends import Appends
from seamark._auto.files.aside import BLOCK, EVENTS, Aside, fill_from
from seamark._auto.files.cutter import LogCutter
from seamark._auto.files.journal import Journal
from seamark._auto.files.log_copies import LogCopies, parsed
from seamark._auto.files.log_writes import LogWrites
from seamark._auto.files.parent_files import ParentFiles
from seamark._auto.files.ranges import ByteSpan, LogPoint, shape_of
from seamark._auto.phases import IN_LOOP, REPLAY, ScriptPosition
from seamark._auto.record.events import Marked, RunRecord
from seamark._base.ladder import Obstacle, Rung
from seamark._base.shown_paths import shown_path
from seamark._state.known_losses import note_obstacle
from seamark._worker.connection.notices import tell_user

MOST_FILES, END_BYTES = 1_000, 256
NO_MARKERS = (".csv", ".tsv", ".jsonl", ".ndjson", ".json")
"""The suffixes of files whose first line is a row, and not a marker by which the script fails only once."""
NUMBER = re.compile(rb"(^|[,;\t])-?\d")


class Logs:
    """Tracks the log files of this process. An I/O error in doing so never stops training.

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
        self._record = record
        self._journal = journal
        self.note_write = note_write
        self.appends = Appends(record)
        self.copies = LogCopies(record, journal, aside)
        self.cutter = LogCutter(record, self.appends, aside, self.copies, self.is_made_by_run)
        self.writes = LogWrites(record, journal, self.appends, self._note_line, self._note_lent)
        self.first_lines: dict[str, tuple[bytes, LogPoint]] = {}
        """The line that each possible marker has got after the point from which the run has resumed."""
        self._open: weakref.WeakValueDictionary[str, Any] = weakref.WeakValueDictionary()
        self.truncated = set[str]()
        """The files that this process has opened with "w"."""
        self.appended = set[str]()
        """The files that it has opened with "a"."""
        self.new = set[str]()
        """The files that it has made."""
        self._marked = set[str]()
        self._changed = set[str]()
        self._with_first_line = set[str]()
        """The files that become logs at the next snapshot."""
        self.known_sizes: dict[str, int] = {}
        self.known_ends: dict[str, int] = {}
        """The checksum of each log's end, at its size in `known_sizes`."""
        self.spared: dict[str, int] = {}
        """The size of each file before the code that runs again has opened it."""

    def has(self, path: str) -> bool:
        """Whether this process has opened ``path`` as a file that may be a log."""
        return path in self._open

    def spare(self, path: str) -> None:
        """Remembers a log's current size. Call it before code that is rerun on resume opens the log."""
        with contextlib.suppress(OSError):
            self.spared.setdefault(path, os.path.getsize(path))

    def add_file(self, path: str, mode: str, file: Any, *, is_new: bool) -> None:
        """Starts tracking a file that the script has just opened and that may be a log."""
        is_known = path in self.truncated or path in self.appended
        has_room = is_known or len(self.truncated) + len(self.appended) < MOST_FILES
        is_regular = False
        # The script's call of open has succeeded, and must not fail here.
        with contextlib.suppress(OSError):
            is_regular = has_room and stat.S_ISREG(os.fstat(file.fileno()).st_mode)
        if not is_regular:
            return
        self._open[path] = file
        if is_new:
            self.new.add(path)
        (self.appended if "a" in mode else self.truncated).add(path)
        if "a" not in mode:
            self.appends.end_range(path)
        elif path in self.truncated:
            self._take_for_log(path)
        elif path.endswith(NO_MARKERS):
            self._mark(path, "table")
        if "a" in mode or path in self.known_sizes:
            self._changed.add(path)
        if "a" in mode or path in self.spared or path in self._marked or self._journal.is_log(path):
            self.writes.follow(path, file)
        self._continue_parent(path)

    def add_file_of_fork(self, path: str, file: Any) -> None:
        """Records the writes to a text file that a fork has just opened with "a"."""
        if os.path.isfile(path):
            self.writes.follow(path, file, is_of_fork=True)

    def logs_for_programs(self) -> set[str]:
        """Returns the logs that the run has made, to which a program may append although its command names none."""
        logs = self.appended | self._marked | self._journal.marks["log"] | self._journal.marks["table"]
        return {path for path in logs - self._journal.marks["events"] if path in self.new or self.is_made_by_run(path)}

    def may_gain_from_program(self, path: str) -> bool:
        """Whether a program's lines in a file would need ranges, and this process has room to follow it."""
        if path in self.writes.lent.paths:
            return False
        if path in self.appended:
            return True
        file = self._open.get(path)
        return len(self.appended) < MOST_FILES and (file is None or getattr(file, "closed", False))

    def add_lines_of_program(self, path: str, size: int | None, spans: list[ByteSpan]) -> None:
        """Records the ``spans`` that a program has appended to a file of ``size`` bytes, or to an absent one."""
        if path in self.truncated and path not in self.spared and not self._is_log(path):
            # The lines with which the script has begun the file have no ranges so far.
            spans = self.appends.unclaimed(path, ByteSpan(0, spans[-1].end))
        self.new.update([path] * (size is None))
        self.appended.add(path)
        self._changed.add(path)
        if path in self.truncated:
            self._mark(path, "log")
        elif path.endswith(NO_MARKERS):
            self._mark(path, "table")
        with io.FileIO(path) as file:
            end = os.path.getsize(path)
            self._note_line(path, size or 0, os.pread(file.fileno(), BLOCK, size or 0))
            # That may have taken an earlier line out.
            moved = max(end - os.path.getsize(path), 0)
            for start, end in spans:
                for at in range(start, end, BLOCK):
                    self.appends.before_write(
                        path, at - moved, os.pread(file.fileno(), min(BLOCK, end - at), at - moved)
                    )

    def before_leaving(self, path: str) -> None:
        """Notes that the script removes, renames or replaces a file. A log then lacks its earlier lines by right."""
        self.appends.end_range(path)
        if path in self.known_sizes:
            self._changed.add(path)
            self.writes.mark_unrecorded(path)

    def before_rename(self, source: str, target: str) -> None:
        """Notes that the script renames a file, which may be the rotation of a log."""
        old, new = parsed(source), parsed(target)
        if old.log == new.log and old.number is not None and new.number == old.number + 1 and self._is_log(old.log):
            self.copies.before_shift(old.log)
        self.before_deletion(target)

    def before_deletion(self, path: str) -> None:
        """Notes that the script removes or replaces a file, which may be the oldest copy of a log."""
        name = parsed(path)
        if name.number is not None and not name.compression and self._is_log(name.log) and os.path.isfile(path):
            self.copies.before_deletion(name.log, path)

    def _is_log(self, path: str) -> bool:
        return path in self._marked or self._journal.is_log(path)

    def finish(self) -> None:
        """Completes the logs of a run that has finished."""
        self.flush()
        self._accept_first_lines()
        self.copies.finish()
        self.appends.finish()

    def add_event_file(self, path: str, writer: Any) -> None:
        """Starts tracking a new TensorBoard event file, which no other process writes to."""
        self._open[path] = writer
        self._changed.add(path)
        self.note_write(path)
        self._mark(path, "events")
        self._continue_parent(path)

    def note_writes(self) -> None:
        """Notes that the present stage writes the open files and the logs, without opening them."""
        self.writes.forked.clear()
        for path in self._open_paths() | self._marked:
            self.note_write(path)
        with contextlib.suppress(OSError):
            self.appends.follow_rank()
            self.appends.begin_training()

    def sizes(self) -> dict[str, int]:
        """Flushes the logs, and returns their sizes by path for ``Metadata.logs``."""
        are_open = self._open_paths()
        if self._position.phase not in REPLAY:
            self.writes.contended.clear()
        for path in are_open & (self.truncated | self.new | self.writes.lent.paths):
            self._take_for_log(path)
        self._accept_first_lines()
        if self._position.phase in IN_LOOP:
            self._follow_forks()
        changed, self._changed = self._changed | are_open, set(are_open)
        for path in changed:
            self.known_sizes.pop(path, None)
            self.note_write(path)
            with contextlib.suppress(OSError, ValueError):
                self.flush_file(path)
                self.measure(path)
                if path not in self.appended:
                    self.writes.check_sole_writer(path, self.known_sizes[path])
        return {self._record.portable(path): size for path, size in self.known_sizes.items()}

    def _accept_first_lines(self) -> None:
        """Makes logs of the files with a single line. No failure has followed it, so it is no marker."""
        while self._with_first_line:
            self._mark(self._with_first_line.pop(), "table")

    def _follow_forks(self) -> None:
        for path, is_of_loader in self.writes.forked.paths().items():
            self._mark(path, "table")
            self._changed.add(path)
            if is_of_loader:
                # A worker is some batches ahead, and a resume loads those again.
                cause = f"the position of a loader's worker in {shown_path(path)}"
                note_obstacle(Obstacle(cause, Rung.REPLAY, is_certain=False))

    def ends(self) -> dict[str, int]:
        """Returns ``Metadata.log_ends``. Call it after `sizes`."""
        return {self._record.portable(path): end for path, end in self.known_ends.items() if path in self.known_sizes}

    def measure(self, path: str) -> None:
        """Notes a log's size and the checksum of its end."""
        self.known_sizes[path] = size = os.path.getsize(path)
        self.known_ends.pop(path, None)
        if (end := checksum_of_end(path, size)) is not None:
            self.known_ends[path] = end

    def flush(self) -> None:
        """Flushes the logs that are still open."""
        for path in self._open_paths():
            with contextlib.suppress(OSError, ValueError):
                self.flush_file(path)

    def take_over(self, path: str) -> None:
        """Continues behind the lines that a log has got from the run's parent."""
        if (file := self._open.get(path)) and not file.closed:
            file.seek(0, os.SEEK_END)
            self._mark(path, "log")
        self.appends.end_range(path)
        self._changed.add(path)

    def go_on(self, path: str) -> None:
        """Continues at the end of a log that has been cut."""
        self.appends.end_range(path)
        self.measure(path)
        self.stop_appending(path)
        self._note_header(path)

    def add_log_of_parent(self, path: str, size: int) -> None:
        """Notes that a log of the run's parent is cut to ``size`` bytes if the script writes to it."""
        self._of_parent[path] = self.known_sizes[path] = size

    def continue_open_logs_of_parent(self) -> None:
        """Cuts the parent's logs that the script has opened already."""
        if not self._of_parent:
            return
        for path in list(self._open):
            self._continue_parent(path)

    def _continue_parent(self, opened: str) -> None:
        """Cuts the parent's log that the script has opened, or the parent's event files beside a new one."""
        if not self._of_parent:
            return
        events = self._journal.marks["events"] if EVENTS in opened else set[str]()
        beside = (path for path in events if os.path.dirname(path) == os.path.dirname(opened))
        for path in self._of_parent.keys() & {opened, *beside}:
            size = self._of_parent.pop(path)
            with contextlib.suppress(OSError, ValueError):
                self.flush_file(path)
                if self.known_ends.get(path, found := checksum_of_end(path, size)) != found:
                    self._find_lines_of_parent(path, size)
                elif self._parent.has_own_log(path) and size < (end := os.path.getsize(path)):
                    # The parent's whole file is kept, so the lines need no second copy.
                    self._aside.cut(path, size, end, repeated_from=size)
                self.go_on(path)

    def _find_lines_of_parent(self, path: str, size: int) -> None:
        """Gives a log that another run has changed the parent's first ``size`` bytes again, if a copy has them."""
        copies = self._parent.copies_of(path) if self._parent.has_own_log(path) else []
        if copy := next((each for each in copies if checksum_of_end(each, size) == self.known_ends[path]), ""):
            self._parent.before_write(path)
            fill_from(path, copy, size)
        else:
            tell_user(f"{shown_path(path)} is continued, but it no longer has the lines that the parent wrote")

    def _note_header(self, path: str) -> None:
        """Remembers a table's header line, so that a second write of it can be dropped.

        A logger that makes its ``csv.writer`` with the first row would write the header once more.
        """
        if path.endswith((".csv", ".tsv")) and path in self.spared and self._is_open(path):
            with open(path, "rb") as file:
                # A script that repeats its header does so early, and a log can have gigabytes.
                header, *rows = file.readlines(BLOCK) or [b""]
                if header and not NUMBER.search(header) and header not in rows:
                    self.writes.headers[path] = header

    def is_made_by_run(self, path: str) -> bool:
        """Whether the file was absent before the run first wrote it."""
        return path in self._journal.first and self._journal.first[path].is_new

    def _take_for_log(self, path: str) -> None:
        """Makes a log of a file that this process has made or emptied, and records the lines that it has so far."""
        if path in self._marked:
            return
        self._mark(path, "log")
        file = self._open.get(path)
        if file is None or path in self.spared or path in self._journal.marks["events"] or self.writes.follows(file):
            return
        with contextlib.suppress(OSError, ValueError):
            self.flush_file(path)
            if self.writes.follow(path, file) and self.appends.end_of(path) is None:
                self.cutter.claim_beginning(path)

    def _note_lent(self, path: str) -> None:
        if self._position.stage:
            self._mark(path, "table")

    def _note_line(self, path: str, size: int, line: bytes) -> int:
        """Takes a file of ``size`` bytes for a log, because training appends ``line`` to it. Returns its new size."""
        if path in self._marked or not self._position.stage:
            return size
        if first_line := self.first_lines.pop(path, None):
            earlier, point = first_line
            if shape_of(earlier) == shape_of(line):
                # The repeated step writes it again, so it is no marker.
                self.cutter.cut(path, point, size)
                self._mark(path, "table")
                return os.path.getsize(path)
        if size or line.startswith(b'{"') or line.count(b"\n") > 1:
            self._mark(path, "table")
        else:
            # If a failure follows at once, this may be the marker by which the script fails only once.
            self._with_first_line.add(path)
        return size

    def stop_appending(self, path: str) -> None:
        """Gives an open log the mode that the script has asked for, and moves to its end."""
        # A new file may have got the lines of a rotated copy. A handler rotates it by its position.
        may_have_changed = path in self.spared or (path in self.new and path in self.appended)
        if may_have_changed and (file := self._open.get(path)) and not file.closed:
            if "a" not in file.mode:
                fcntl.fcntl(file, fcntl.F_SETFL, fcntl.fcntl(file, fcntl.F_GETFL) & ~os.O_APPEND)
            file.seek(0, os.SEEK_END)
            self.writes.lent.go_on(path)

    def _mark(self, path: str, mark: Literal["log", "table", "events"]) -> None:
        if path not in self._marked:
            self._marked.add(path)
            if not self._journal.is_log(path):
                self._record.add(Marked(self._record.portable(path), mark))

    def _open_paths(self) -> set[str]:
        # Another thread may open a log meanwhile, which items() would not survive.
        files = ((known.key, known()) for known in self._open.valuerefs())
        return {path for path, file in files if file and not getattr(file, "closed", False)}

    def _is_open(self, path: str) -> bool:
        file = self._open.get(path)
        return bool(file) and not getattr(file, "closed", False)

    def flush_file(self, path: str) -> None:
        """Flushes a log if it is open."""
        if (file := self._open.get(path)) and not getattr(file, "closed", False):
            file.flush()
            self.writes.lent.claim(path)


def checksum_of_end(path: str, size: int) -> int | None:
    """Returns a checksum of the last of a file's first ``size`` bytes, or None if it can't be read."""
    with contextlib.suppress(OSError):
        return zlib.crc32(bytes_before(path, size))
    return None


def bytes_before(path: str, offset: int) -> bytes:
    """Returns the last `END_BYTES` bytes of a file before ``offset``."""
    with io.FileIO(path) as file:
        return os.pread(file.fileno(), min(offset, END_BYTES), max(offset - END_BYTES, 0))
