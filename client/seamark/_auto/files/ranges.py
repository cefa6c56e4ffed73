"""Finds the bytes of a log that the run has appended after a moment. This module is pure.

Several ranks, other jobs and the user may all append to one file. So a resume takes out only bytes whose checksum
the run has recorded.
"""

from __future__ import annotations

import math
import mmap
import re
import zlib
from collections.abc import Iterable, Sequence
from itertools import pairwise
from typing import NamedTuple

HEAD_BYTES = 32
SMALLEST_LIMIT = 4_096
"""The size up to which a range grows. In a large file, it grows to a sixteenth of its offset."""
FARTHEST_MOVE, MOST_SEARCHES_IN_VAIN = 1 << 16, 16
SAMPLED_BYTES = 1 << 20
"""How much of a log's end shows what the run's lines look like."""
NUMBERS = re.compile(rb"-?\d[-+.e\d]*")

type Content = bytes | mmap.mmap


class ByteSpan(NamedTuple):
    """The bytes of a file from ``start`` up to ``end``."""

    start: int
    end: int


class LogPoint(NamedTuple):
    """A moment to which a log goes back, and the log's size then, if that is known."""

    at: float
    size: int | None


START = LogPoint(-math.inf, 0)
"""The point before the run."""


class AppendedRange(NamedTuple):
    """Bytes that one process has appended to a file, without another writer in between. It is a stored format.

    Attributes:
        file: a checksum of the path.
        pid, at: the process, and the time of its first write. With ``file``, they identify the range.
        last_at: the time of its last write.
        noted_at: the time of this version of the range. The newest one counts.
        attempt: a checksum of the job and its restart.
        boot: a checksum of the host's boot id; 0 in a copy, which may lack later writes.
        start, moved: the offset at which the bytes were written, and how far cuts have moved them to the front.
        size, crc, head: their number, checksum and beginning. A range that a resume has taken out has the size 0.
        sure_size, sure_crc: the same without the last write, which a kill may have prevented.
    """

    file: int
    pid: int
    at: float
    last_at: float = 0.0
    noted_at: float = 0.0
    rank: int = 0
    attempt: int = 0
    boot: int = 0
    start: int = 0
    moved: int = 0
    size: int = 0
    crc: int = 0
    sure_size: int = 0
    sure_crc: int = 0
    head: bytes = b""

    @property
    def offset(self) -> int:
        """Where the bytes are now, unless somebody has edited the file."""
        return self.start - self.moved

    @property
    def has_proof(self) -> bool:
        """Whether the range has checksums. One from the migrations has none until a resume has shortened it."""
        return bool(self.pid or self.crc)

    def goes_on_at(self, offset: int) -> bool:
        """Whether a write at ``offset`` becomes a part of this range."""
        return offset == self.start + self.size and self.size < max(SMALLEST_LIMIT, self.start // 16)

    def extended(self, data: bytes, now: float) -> AppendedRange:
        """Returns the range after a write of ``data``."""
        return self._replace(
            last_at=now,
            size=self.size + len(data),
            crc=zlib.crc32(data, self.crc),
            sure_size=self.size,
            sure_crc=self.crc,
            head=self.head + bytes(data[: HEAD_BYTES - len(self.head)]),
        )


class LogCut(NamedTuple):
    """How a log goes back to a `LogPoint`.

    Attributes:
        spans: the bytes to take out, in their order.
        changed: the new versions of the ranges that are taken out or shortened.
        has_earlier: whether the file has the last range before the point, if there is one.
    """

    spans: list[ByteSpan]
    changed: list[AppendedRange]
    has_earlier: bool


def plan_cut(
    content: Content,
    ranges: Sequence[AppendedRange],
    point: LogPoint,
    *,
    old_size: int,
    floor: int = 0,
    are_all_there: bool = False,
) -> LogCut:
    """Returns the cut that takes out of ``content`` what ``ranges`` have appended after ``point``.

    Args:
        ranges: the ranges of one rank, the oldest first.
        old_size: the size of the file before this attempt has written to it.
        floor: the offset before which all bytes stay.
        are_all_there: whether the file surely has the ranges, which another run's cut may have moved to the front.
    """
    earlier = [each for each in ranges if each.at <= point.at]
    later = [each for each in ranges if each.at > point.at]
    spans: list[ByteSpan] = []
    changed: list[AppendedRange] = []
    has_earlier = True
    cursor = None
    if later and not earlier:
        cursor = max(later[0].offset - FARTHEST_MOVE, 0) if are_all_there else later[0].offset
    searches = MOST_SEARCHES_IN_VAIN
    for each in (*earlier[-1:], *later):
        is_earlier = each.at <= point.at
        lowest = max(each.offset - FARTHEST_MOVE, 0) if is_earlier else cursor
        found = _at_offset(content, each, old_size)
        if not found and lowest is not None and searches:
            found = _search(content, each, lowest if is_earlier else max(lowest, floor))
            searches -= not found
        if found:
            cursor = found.end
        elif is_earlier:
            has_earlier = False
        if each.last_at <= point.at:
            continue
        kept = b""
        if found:
            first = min(max(found.start + _bytes_before(each, point), floor), found.end)
            kept = content[found.start : first]
            if first < found.end:
                spans.append(ByteSpan(first, found.end))
        emptied = each._replace(size=0, crc=0, head=b"")
        changed.append(emptied.extended(kept, max(each.at, point.at)))
    return LogCut(_joined(spans), changed, has_earlier)


def moved_by(spans: Sequence[ByteSpan], content: Content, ranges: Sequence[AppendedRange]) -> list[AppendedRange]:
    """Returns the new versions of those of ``ranges`` that move if ``spans`` are taken out of ``content``."""
    moved = []
    distance = 0
    passed = 0
    for each in sorted(ranges, key=lambda each: each.offset):
        while passed < len(spans) and spans[passed].end <= each.offset:
            distance += spans[passed].end - spans[passed].start
            passed += 1
        # Another host may have a file of its own under the same name.
        if distance and _size_at(content, each, each.offset):
            moved.append(each._replace(moved=each.moved + distance))
    return moved


def unclaimed_lines(content: Content, ranges: Sequence[AppendedRange], within: ByteSpan) -> list[ByteSpan] | None:
    """Returns the lines ``within`` a span that come after all ``ranges``, and differ from theirs only in numbers.

    Returns None if that says nothing: no range is in ``content``, or another writer has put such lines between two.
    """
    found = (ByteSpan(each.offset, each.offset + _size_at(content, each, each.offset)) for each in ranges)
    claimed = _joined([span for span in found if span.start < span.end])
    if not claimed:
        return None
    known = claimed[-1].end
    lowest = known - SAMPLED_BYTES

    def shapes_in(spans: Iterable[ByteSpan]) -> set[bytes]:
        return {line for start, end in spans for line in shape_of(content[max(start, lowest) : end]).splitlines()}

    own = shapes_in(claimed)
    if not own.isdisjoint(shapes_in(ByteSpan(one.end, other.start) for one, other in pairwise(claimed))):
        return None
    spans = []
    offset = max(known, within.start)
    for line in content[offset : within.end].splitlines(keepends=True):
        # A kill may have cut the last line off.
        if shape_of(line).rstrip(b"\r\n") in own or not line.endswith(b"\n"):
            spans.append(ByteSpan(offset, offset + len(line)))
        offset += len(line)
    return _joined(spans)


def shape_of(lines: bytes) -> bytes:
    """Returns lines with the same digit in the place of each number."""
    return NUMBERS.sub(b"0", lines)


def _bytes_before(appended: AppendedRange, point: LogPoint) -> int:
    if appended.at > point.at:
        return 0
    if point.size is None:
        return appended.size if appended.has_proof else 0
    return max(point.size - appended.start, 0)


def _size_at(content: Content, appended: AppendedRange, offset: int) -> int:
    """Returns how many bytes of a range are provably at ``offset``."""
    if appended.has_proof:
        for size, crc in ((appended.size, appended.crc), (appended.sure_size, appended.sure_crc)):
            if offset + size <= len(content) and zlib.crc32(content[offset : offset + size]) == crc:
                return size
    return 0


def _at_offset(content: Content, appended: AppendedRange, old_size: int) -> ByteSpan | None:
    offset = appended.offset
    if size := _size_at(content, appended, offset):
        return ByteSpan(offset, offset + size)
    # A stored copy or a power loss may end the file within the range.
    end = min(old_size, len(content))
    head = content[offset : min(end, offset + len(appended.head))]
    is_cut_off = end < offset + appended.size or (end == offset + appended.size and not appended.has_proof)
    return ByteSpan(offset, end) if offset < end and is_cut_off and appended.head.startswith(head) else None


def _search(content: Content, appended: AppendedRange, lowest: int) -> ByteSpan | None:
    """Finds a range that an edit has moved. It must begin a line, or it might be the end of another one."""
    offset = content.find(appended.head, lowest) if appended.has_proof else -1
    while offset >= 0:
        begins_line = not offset or content[offset - 1 : offset] == b"\n"
        if begins_line and _size_at(content, appended, offset) == appended.size:
            return ByteSpan(offset, offset + appended.size)
        offset = content.find(appended.head, offset + 1)
    return None


def _joined(spans: list[ByteSpan]) -> list[ByteSpan]:
    joined: list[ByteSpan] = []
    for span in sorted(spans):
        if joined and span.start <= joined[-1].end:
            joined[-1] = ByteSpan(joined[-1].start, max(joined[-1].end, span.end))
        else:
            joined.append(span)
    return joined
