"""Truncates the script's logs to the restored step, so that each step appears in them once.

A log opened with "w" would lose its lines, so it is opened for appending until training resumes. A log opened with "a"
may also contain lines from other jobs. So each write updates the file's `Tail`, and no bytes outside it are removed.
"""

from __future__ import annotations

import contextlib
import fcntl
import glob
import io
import itertools
import os
import re
import stat
import struct
import time
import weakref
import zlib
from collections.abc import Callable, Iterable, Mapping
from typing import Any, Literal, NamedTuple

from seamark._auto.files.aside import BLOCK, EVENTS, Aside, fill_from
from seamark._auto.files.journal import Journal
from seamark._auto.files.parent_files import ParentFiles
from seamark._auto.phases import ScriptPosition
from seamark._auto.record.events import Marked, RunRecord
from seamark._auto.record.names import checksum
from seamark._auto.record.pieces import Piece
from seamark._base.shown_paths import shown_path
from seamark._worker.connection.notices import some, tell_user

MOST_FILES, END_BYTES = 1_000, 256
TABLES = (".csv", ".tsv", ".jsonl", ".ndjson", ".json")
"""The suffixes that make a file with the mode "a" a log even if training appends no line to it."""
NUMBER = re.compile(rb"(^|[,;\t])-?\d")
DIGIT = re.compile(rb"\d")
TAILS, SLOTS, SLOT = "tails", 4_096, struct.Struct("<dIIqqq")


class Tail(NamedTuple):
    """The last bytes of a file that one rank has appended without any other writer in between. It is a stored format.

    Attributes:
        file: a checksum of the path, which also chooses its slot in the file ``tails``.
        first: the size of the file before the run has appended anything.
    """

    at: float
    file: int
    rank: int
    first: int
    start: int
    end: int

    def after_write(self, size: int, count: int, now: float) -> Tail:
        """Returns the tail after ``count`` bytes are appended to a file of ``size`` bytes."""
        return self._replace(at=now, start=self.start if self.start <= size <= self.end else size, end=size + count)

    def covers(self, start: int, size: int) -> bool:
        """Whether this rank wrote all bytes from ``start`` to the end of a file of ``size`` bytes."""
        return self.start <= start <= size <= self.end


class Tails:
    """Stores each log's `Tail` in host memory and next to the run record. A stale tail only prevents truncation."""

    def __init__(self, record: RunRecord) -> None:
        self._record, self._known, self._has_disk = record, dict[str, Tail](), False
        self._tables = [record.area.table()] if record.area else []

    def get(self, path: str) -> Tail | None:
        """The tail of a file, if this rank has appended to it last."""
        if path not in self._known and (newest := self._newest(path)) and newest.rank == self._record.rank:
            self._known[path] = newest
        return self._known.get(path)

    def of_neighbour(self, path: str) -> Tail | None:
        """The tail of a file, if another rank of this host has appended to it last."""
        first = self._record.rank - int(os.environ.get("LOCAL_RANK", "0"))
        neighbours = set(range(first, first + int(os.environ.get("LOCAL_WORLD_SIZE", "1")))) - {self._record.rank}
        newest = None if path in self._known else self._newest(path)
        return newest if newest and newest.rank in neighbours else None

    def _newest(self, path: str) -> Tail | None:
        file = checksum(self._record.portable(path))
        slots = (os.pread(table, SLOT.size, at).ljust(SLOT.size, b"\0") for table, at in self._places(file))
        newest = max((Tail(*SLOT.unpack(slot)) for slot in slots), default=None)
        return newest if newest and newest.file == file else None

    def before_write(self, path: str, size: int, count: int) -> None:
        """Records an upcoming write. The process may be killed first, so a file can be shorter than its tail says."""
        tail = self.get(path) or Tail(0, checksum(self._record.portable(path)), 0, size, size, size)
        self._known[path] = tail = tail.after_write(size, count, time.time())._replace(rank=self._record.rank)
        for table, at in self._places(tail.file):
            os.pwrite(table, SLOT.pack(*tail), at)

    def export(self) -> list[str]:
        """Returns this host's tails for `adopt`. With a bucket, they would otherwise end with the job."""
        slots = b"".join(os.pread(table, SLOTS * SLOT.size, start) for table, start in self._tables[:1])
        return [slot.hex() for at in range(0, len(slots), SLOT.size) if any(slot := slots[at : at + SLOT.size])]

    def adopt(self, exported: list[str]) -> None:
        """Takes over the tails of an earlier job on this host."""
        for text, (table, start) in itertools.product(exported, self._tables[:1]):
            with contextlib.suppress(OSError, ValueError, struct.error):
                tail = Tail(*SLOT.unpack(bytes.fromhex(text)))
                if not any(os.pread(table, SLOT.size, at := start + tail.file % SLOTS * SLOT.size)):
                    os.pwrite(table, SLOT.pack(*tail), at)

    def _places(self, file: int) -> list[tuple[int, int]]:
        if self._record.local_places and not self._has_disk:
            self._has_disk = True
            with contextlib.suppress(OSError):
                self._tables.append((os.open(f"{self._record.places[0]}/{TAILS}", os.O_RDWR | os.O_CREAT, 0o666), 0))
        return [(table, start + file % SLOTS * SLOT.size) for table, start in self._tables]


def without_tails_of(paths: Iterable[str], exported: list[str]) -> list[str]:
    """Returns a result of `Tails.export` without the tails of these portable paths."""
    files = set(map(checksum, paths))
    kept = []
    for text in exported:
        with contextlib.suppress(ValueError, struct.error):
            if Tail(*SLOT.unpack(bytes.fromhex(text))).file not in files:
                kept.append(text)
    return kept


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
        self._record, self._journal, self._note_write, self._tails = record, journal, note_write, Tails(record)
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
        self._after_earlier_loop: dict[str, tuple[int, int]] = {}
        """For each log, the range of the bytes that were written between the first and the latest end of a loop."""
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
        if "a" in mode and (path in self._truncated or path.endswith(TABLES)):
            self._mark(path, "log" if path in self._truncated else "table")
        if "a" in mode or path in self._sizes:
            self._changed.add(path)
        if "a" in mode or (path in self._spared and ("b" not in mode or path.endswith(".csv"))):
            buffer = getattr(file, "buffer", file)
            self._follow_writes(path, getattr(buffer, "raw", buffer), is_text="b" not in mode)
        self._continue_parent(path)

    def add_event_file(self, path: str, writer: Any) -> None:
        """Starts tracking a new TensorBoard event file, which no other process writes to."""
        self._open[path] = writer
        self._changed.add(path)
        self._note_write(path)
        self._mark(path, "events")
        self._continue_parent(path)

    def note_writes(self) -> None:
        """Notes that the present stage writes the open files and the logs, without opening them."""
        for path in self._open_paths() | self._marked:
            self._note_write(path)

    def sizes(self) -> dict[str, int]:
        """Flushes the logs, and returns their sizes by path for ``Metadata.logs``."""
        are_open = self._open_paths()
        for path in are_open & (self._truncated | self._new):
            self._mark(path, "log")
        while self._with_first_line:
            self._mark(self._with_first_line.pop(), "table")
        changed, self._changed = self._changed | are_open, set(are_open)
        for path in changed:
            self._sizes.pop(path, None)
            self._note_write(path)
            with contextlib.suppress(OSError, ValueError):
                self._flush(path)
                self._measure(path)
        return {self._record.portable(path): size for path, size in self._sizes.items()}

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
                if piece.path in missing and self._put_back(piece, saved[piece.path], ends[piece.path]):
                    missing.remove(piece.path)

    def _put_back(self, piece: Piece, size: int, end: int) -> bool:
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
            self._cut_back(path, piece.start)
        with io.FileIO(path, "a") as raw, io.BufferedWriter(raw) as file:
            # Another writer's lines may have prevented the cut.
            if file.tell() != piece.start:
                return False
            self._tails.before_write(path, piece.start, len(lines))
            file.write(lines)
        return True

    def resume(
        self, saved: Mapping[str, int], ends: Mapping[str, int], snapshot_at: float, *, is_of_parent: bool = False
    ) -> None:
        """Truncates the logs to ``saved``, a result of `sizes`, and warns about logs that may have duplicate lines."""
        sizes = {self._record.absolute(path): size for path, size in saved.items()}
        doubled: list[str] = []
        replaced: list[str] = []
        self._ends |= {self._record.absolute(path): end for path, end in ends.items()}
        for path in sorted(sizes.keys() | self._spared.keys() | self._earlier_logs()):
            with contextlib.suppress(OSError, ValueError):
                self._flush(path)
                # The saved sizes may lack a file that was opened and closed between two snapshots.
                is_finished = path not in sizes and os.path.getmtime(path) <= snapshot_at
                if self._parent.is_unchanged(path) or (is_of_parent and path in sizes):
                    if path in sizes or (not is_finished and path in self._journal.marks["events"]):
                        self._of_parent[path] = self._sizes[path] = sizes.get(path, 0)
                    continue
                self._note_write(path)
                if self._has_other_beginning(path, sizes.get(path)):
                    (doubled if _is_rotated(path) else replaced).append(path)
                    self._go_on(path)
                    continue
                try:
                    doubled += [path] * (not is_finished and not self._cut_back(path, sizes.get(path)))
                except OSError:
                    doubled += [path] * os.path.exists(path)
                self._go_on(path)
        for path in list(self._open) if self._of_parent else ():
            self._continue_parent(path)
        self._spared.clear()
        self._note_absent_curves(sizes)
        doubled = [path for path in doubled if path not in self.named_as_lost]
        if replaced := [path for path in replaced if path not in self.named_as_lost]:
            tell_user(
                f"{some([*map(shown_path, replaced)], ', ')} no longer begins with the lines that the run has "
                "written, so the resume takes nothing out of it, and the new lines follow at its end"
            )
        if short := [path for path in doubled if _is_short(path, sizes.get(path, 0))]:
            tell_user(f"the run resumes, but lines that it had written are missing from {some(short, ', ')}")
        if doubled := [path for path in doubled if path not in short]:
            rotated = ", as may the copies that rotation makes" * any(map(_is_rotated, doubled))
            tell_user(f"the script was restarted, so {some(doubled, ', ')} may have some lines twice{rotated}")

    def _has_other_beginning(self, path: str, size: int | None) -> bool:
        """Whether a rotation or another writer has replaced the ``size`` bytes that a log had at the snapshot."""
        if not size or path not in self._ends:
            return False
        return os.path.getsize(path) >= size and _end_of(path, size) != self._ends[path]

    def take_over(self, path: str) -> None:
        """Continues behind the lines that a log has got from the run's parent."""
        if (file := self._open.get(path)) and not file.closed:
            file.seek(0, os.SEEK_END)
            self._mark(path, "log")
        self._tails.before_write(path, os.path.getsize(path), 0)
        self._changed.add(path)

    def _go_on(self, path: str) -> None:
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

    def pass_loop(self, saved: Mapping[str, int]) -> None:
        """Notes the `sizes` from the end of a loop that has ended again. Its lines stay if the next one starts over."""
        self.flush()
        self._after_earlier_loop = {}
        for path, size in saved.items():
            with contextlib.suppress(OSError):
                path = self._record.absolute(path)
                self._after_earlier_loop[path] = size, max(size, os.path.getsize(path))

    def start_over(self, *, is_from_start: bool) -> None:
        """Removes the lines of earlier attempts when there is no state to restore.

        Args:
            is_from_start: False if the script may resume from its own checkpoint, and so needs its appended lines.
        """
        doubled: list[str] = []
        for path in sorted(self._spared.keys() | self._earlier_logs()):
            with contextlib.suppress(OSError, ValueError):
                self._flush(path)
                tail, size = self._tails.get(path), os.path.getsize(path)
                if is_from_start and path in self._after_earlier_loop:
                    self._cut_to_earlier_loop(path, *self._after_earlier_loop[path])
                elif path in self._journal.marks["events"] and is_from_start:
                    self._aside.remove(path)
                elif path in self._truncated:
                    self._remove_bytes(path, 0, self._spared.get(path, 0))
                elif is_from_start and self._journal.is_log(path) and tail and tail.covers(tail.first, size):
                    end = self._spared.get(path, size)
                    self._remove_bytes(path, self._after_header(path, tail.first, end), end)
                elif is_from_start and self._journal.is_log(path) and tail and tail.first < size:
                    doubled.append(path)
                self._stop_appending(path)
        if doubled:
            tell_user(f"the script was restarted, so {some(doubled, ', ')} may have some lines twice")
        self._spared.clear()
        self._note_absent_curves({})

    def _cut_to_earlier_loop(self, path: str, start: int, end: int) -> None:
        tail = self._tails.get(path)
        size = os.path.getsize(path)
        is_own = path in self._truncated or path in self._journal.marks["events"]
        if end <= size and (is_own or (self._journal.is_log(path) and tail and tail.covers(start, size))):
            self._remove_bytes(path, start, end)
        self._measure(path)

    def _note_absent_curves(self, sizes: Mapping[str, int]) -> None:
        """Lets snapshots say how much of each absent event file counts. A machine that is used again may have it."""
        for path in self._earlier_logs() & self._journal.marks["events"]:
            if not os.path.lexists(path):
                self._sizes[path] = sizes.get(path, 0)

    def _after_header(self, path: str, start: int, end: int) -> int:
        """Returns the offset from which to remove a table's old rows.

        The header is kept if this attempt saw the existing file, and therefore did not write a new header.
        """
        with open(path, "rb") as file:
            first = file.readline()
            file.seek(end)
            may_be_header = path.endswith((".csv", ".tsv")) or not (path.endswith(TABLES) or DIGIT.search(first))
            is_header = not start and may_be_header and first != file.readline()
        is_seen = path in self._spared or not self._journal.has_updated
        return min(len(first), end) if is_header and is_seen and not NUMBER.search(first) else start

    def undo(self) -> None:
        """Removes what this attempt's setup code appended, after the logs turn out to belong to another run."""
        for path, size in self._spared.items():
            with contextlib.suppress(OSError, ValueError):
                self._flush(path)
                self._cut_own(path, size)

    def _cut_back(self, path: str, size: int | None) -> bool:
        """Truncates a log to ``size``, and returns whether it is now free of lines that would be repeated.

        ``size`` is None if the log was started after the snapshot.
        """
        if path in self._journal.marks["events"]:
            if size:
                self._truncate(path, min(size, os.path.getsize(path)))
            elif os.path.lexists(path):
                self._aside.remove(path)
            return True
        if size is not None and path in self._truncated and size <= os.path.getsize(path):
            self._truncate(path, size)
            return True
        if size is not None and (other := self._tails.of_neighbour(path)) and other.start <= size:
            # All later lines are that rank's, which truncates the file or names it.
            return True
        tail = self._tails.get(path)
        if self._journal.is_log(path) and tail:
            return self._cut_own(path, tail.first if size is None else size)
        if path in self._spared and self._journal.is_changed_after(path, 0):
            self._cut_own(path, self._spared[path])
        return os.path.getsize(path) == size or (size is None and path not in self._spared)

    def _cut_own(self, path: str, start: int) -> bool:
        tail, size = self._tails.get(path), os.path.getsize(path)
        if tail and tail.covers(start, size):
            self._remove_bytes(path, start, size)
            return True
        return size == start

    def _truncate(self, path: str, size: int) -> None:
        self._aside.cut(path, size, os.path.getsize(path), repeated_from=self._spared.get(path))

    def _remove_bytes(self, path: str, start: int, end: int) -> None:
        size = self._aside.cut(path, start, end, repeated_from=self._spared.get(path))
        self._tails.before_write(path, size, 0)
        # The script may write its header only if the file does not exist.
        first = self._journal.first.get(path)
        if not size and first and first.is_new and path not in self._truncated | self._appended:
            self._aside.remove(path)

    def _earlier_logs(self) -> set[str]:
        journal = self._journal
        return {
            path for path, first in journal.first.items() if first.rank == self._record.rank and journal.is_log(path)
        }

    def _follow_writes(self, path: str, raw: Any, *, is_text: bool) -> None:
        # A strong reference would be a cycle, which keeps the file open after the script has dropped it.
        descriptor, weak, pid = raw.fileno(), weakref.ref(raw), os.getpid()

        def write(data: bytes) -> int:
            if (header := self._headers.pop(path, b"")) and data[: len(header)] == header:
                return len(header)
            with contextlib.suppress(OSError):
                if os.getpid() == pid:
                    if self._repeats_row_of_shared_table(path):
                        return len(data)
                    if data[:2] == b'{"':
                        self._mark(path, "table")
                    size = os.fstat(descriptor).st_size
                    if is_text and self._position.stage and path not in self._marked and b"\n" in bytes(data):
                        self._note_line(path, size)
                    self._tails.before_write(path, size, len(data))
            return io.FileIO.write(file, data) if (file := weak()) else os.write(descriptor, data)

        raw.write = write

    def _note_line(self, path: str, size: int) -> None:
        """Takes a text file of ``size`` bytes for a log, because training appends a line to it."""
        if size:
            self._mark(path, "table")
        else:
            # If a failure follows at once, this may be the marker by which the script fails only once.
            self._with_first_line.add(path)

    def _repeats_row_of_shared_table(self, path: str) -> bool:
        """Whether repeated code writes to another rank's table, which that rank could then no longer truncate."""
        is_repeated = path in self._spared and self._journal.has_updated
        return is_repeated and path in self._journal.marks["table"] and bool(self._tails.of_neighbour(path))

    def _stop_appending(self, path: str) -> None:
        if path in self._spared and (file := self._open.get(path)) and not file.closed:
            if "a" not in file.mode:
                fcntl.fcntl(file, fcntl.F_SETFL, fcntl.fcntl(file, fcntl.F_GETFL) & ~os.O_APPEND)
            file.seek(0, os.SEEK_END)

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


def _is_short(path: str, size: int) -> bool:
    """Whether a log has fewer than ``size`` bytes, and no copy shows that it was rotated."""
    with contextlib.suppress(OSError):
        return os.path.getsize(path) < size and not glob.glob(f"{glob.escape(path)}.*")
    return False


def _is_rotated(path: str) -> bool:
    return os.path.exists(f"{path}.1")


def _end_of(path: str, size: int) -> int | None:
    """Returns a checksum of the last of a file's first ``size`` bytes, or None if it can't be read."""
    with contextlib.suppress(OSError):
        return zlib.crc32(_bytes_before(path, size))
    return None


def _bytes_before(path: str, offset: int) -> bytes:
    with io.FileIO(path) as file:
        return os.pread(file.fileno(), min(offset, END_BYTES), max(offset - END_BYTES, 0))
