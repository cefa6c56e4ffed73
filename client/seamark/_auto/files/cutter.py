"""Takes the recorded ranges of a rank out of a log, in place, while other ranks may do the same."""

from __future__ import annotations

import contextlib
import io
import math
import mmap
import os
from collections.abc import Callable, Iterator

from seamark._auto.files.appends import Appends
from seamark._auto.files.aside import BLOCK, Aside
from seamark._auto.files.log_copies import LogCopies
from seamark._auto.files.ranges import (
    START,
    AppendedRange,
    ByteSpan,
    Content,
    LogCut,
    LogPoint,
    moved_by,
    plan_cut,
    shape_of,
    unclaimed_lines,
)
from seamark._auto.record.events import RunRecord
from seamark._auto.record.finished import ENDED_RUN
from seamark._base.shown_paths import shown_path
from seamark._worker.connection.notices import some, tell_user

type Choice = Callable[[AppendedRange], bool]


class LogCutter:
    """Cuts the logs for this rank, and for those ranks of an earlier job that this one lacks.

    ``old_size`` is always the size of a file before this attempt has written to it.

    Args:
        is_new: whether the run has created a file.

    Attributes:
        cut_copies: the rotated copies out of which lines were taken. The caller clears it.
    """

    def __init__(
        self, record: RunRecord, appends: Appends, aside: Aside, copies: LogCopies, is_new: Callable[[str], bool]
    ) -> None:
        self.cut_copies: set[str] = set()
        self._copies = copies
        self._is_new = is_new
        self._record = record
        self._appends = appends
        self._aside = aside
        self._doubts: set[str] = set()

    # --- what the ranges show ------------------------------------------------------------------------------

    def may_have_unknown_lines(self, path: str, old_size: int) -> bool:
        """Whether a file may end in lines of the run for which it has no ranges.

        Only the ranges of this host are sure to be complete, and only until a reboot and without a subprocess. After
        any others, a line that differs from an earlier one in its numbers alone may be the run's.
        """
        everyone = self._appends.of(path)
        earlier = [each for each in everyone if not self._is_present(each)]
        if not earlier or (earlier[-1].boot == self._appends.boot and not self._appends.was_lent(path)):
            return not earlier
        known = max((each.offset + each.size for each in earlier if each.size), default=0)
        end = self._end_of_earlier(path, old_size)
        with _content(path) as content:
            shapes = set(shape_of(content[max(known - BLOCK, 0) : known]).splitlines())
            last = shape_of(content[known : min(end, known + BLOCK)])
        return bool(last) and (not last.endswith(b"\n") or not shapes.isdisjoint(last.splitlines()))

    def _end_of_earlier(self, path: str, old_size: int) -> int:
        """Returns the offset at which the lines of this attempt's ranks begin."""
        return min(
            [old_size, *(each.offset for each in self._appends.of(path) if self._is_present(each) and each.size)]
        )

    def is_damaged(self, path: str, old_size: int) -> bool:
        """Whether a log that lacks lines is the very file that has had them, and not a new one or another host's."""
        if self.is_shared(path) and not self._end_of_earlier(path, old_size):
            return False
        earlier = [each for each in self._own(path) if not self._is_present(each)]
        boots = {each.boot for each in earlier}
        if len(boots) != 1 or boots == {0}:
            return False
        # After a power loss, the file still begins as it did.
        with _content(path) as content:
            first = earlier[0]
            head = content[first.offset : min(old_size, first.offset + len(first.head))]
        return boots == {self._appends.boot} or (bool(head) and first.head.startswith(head))

    def knows_start(self, path: str) -> bool:
        """Whether an earlier attempt has recorded the first bytes of a file."""
        return any(not each.start and not self._is_present(each) for each in self._appends.of(path))

    def has_begun_after(self, path: str, point: LogPoint) -> bool:
        """Whether the earlier attempts have recorded a file from its first bytes on, but none before ``point``."""
        return self.knows_start(path) and all(each.at > point.at for each in self._own(path))

    def is_written_again(self, path: str, line: bytes) -> bool:
        """Whether a write of this attempt has begun with ``line``."""
        present = (each for each in self._appends.of(path) if self._is_present(each) and each.size)
        return any(each.head.startswith(line[: len(each.head)]) for each in present)

    def is_shared(self, path: str) -> bool:
        """Whether another rank of this job writes to a file."""
        return not all(map(self._is_own, self._appends.of(path)))

    def has_later_lines(self, path: str, point: LogPoint) -> bool:
        """Whether this rank has appended to a file after ``point``."""
        return any(each.last_at > point.at for each in self._own(path))

    def lacks_lines(self, path: str, point: LogPoint, old_size: int) -> bool:
        """Whether a log, which ends otherwise than at ``point``, has lost lines from before it."""
        with self._appends.locked(), _content(path) as content:
            ranges = self._own(path)
            # The script itself has emptied or rotated the file since.
            is_begun_anew = any(not each.start and each.at > point.at and not self._is_present(each) for each in ranges)
            if is_begun_anew or self._copies.to_cut(path, point.at):
                return False
            if any(self._record.absolute(each.path) == path for each in self._aside.taken_since(point.at)):
                return True
            proven = [each for each in ranges if each.has_proof]
            if not any(each.at <= point.at for each in proven):
                return not self.is_shared(path) and old_size < (point.size or 0)
            return not plan_cut(content, proven, point, old_size=old_size).has_earlier

    def claim_beginning(self, path: str) -> None:
        """Records the bytes that this process has written to a file since it emptied it."""
        others = (each.offset for each in self._appends.of(path) if self._is_present(each) and not self._is_own(each))
        size = min(os.path.getsize(path), min(others, default=math.inf))
        with io.FileIO(path) as file:
            while (offset := file.tell()) < size and (block := file.read(int(min(BLOCK, size - offset)))):
                self._appends.before_write(path, offset, block)

    # --- the cuts ------------------------------------------------------------------------------------------

    def cut(
        self, path: str, point: LogPoint, old_size: int, *, floor: int | None = None, until: float = math.inf
    ) -> None:
        """Takes out what was appended after ``point``, and before the time ``until``.

        Args:
            floor: the size at ``point``, if a checksum shows that the file still has those bytes.
        """
        is_vouched_for = floor is not None or point.size is None or until < math.inf
        old_size = self._cut_unclaimed(path, point.size or 0, old_size)
        # Another rank's cut may have moved equal lines to that place.
        if self.is_shared(path):
            floor = None
        self._cut(
            path, point, old_size, floor or 0, lambda each: each.at <= until and (each.has_proof or is_vouched_for)
        )

    def cut_earlier_attempts(self, path: str, old_size: int, *, floor: int) -> None:
        """Takes out all that earlier attempts have appended behind the offset ``floor``."""
        old_size = self._cut_unclaimed(path, floor, old_size)
        self._cut(path, START, old_size, floor, lambda each: not self._is_present(each), spares_rest=True)

    def cut_this_attempt(self, path: str, old_size: int) -> None:
        """Takes out what this attempt has appended."""
        self._cut(path, START, old_size, 0, self._is_present)

    def cut_all(
        self, path: str, point: LogPoint, end: int, repeated_from: int | None, *, until: float | None = None
    ) -> None:
        """Takes out the bytes from ``point`` to the offset ``end``, whoever has written them."""
        spans = [ByteSpan(point.size or 0, end)]
        with self._appends.locked():
            everyone = self._appends.of(path)
            inside = [each for each in everyone if each.size and each.offset < end and each.at <= (until or math.inf)]
            with _content(path) as content:
                cut = plan_cut(content, inside, point, old_size=end, floor=spans[0].start)
                moved = moved_by(spans, content, everyone)
            self._aside.cut_out(path, spans, repeated_from=repeated_from)
            self._update(path, [*moved, *cut.changed])

    def name_doubts(self) -> None:
        """Names the tables of several jobs that end in lines which may be the run's."""
        if paths := [shown_path(path) for path in sorted(self._doubts)]:
            tell_user(
                f"{some(paths, ', ')} may have some lines twice: its last ones may be another job's, so they stay"
            )
        self._doubts.clear()

    def _cut_unclaimed(self, path: str, floor: int, old_size: int) -> int:
        """Takes out the run's lines behind the offset ``floor`` that have no ranges. Returns the new ``old_size``."""
        with self._appends.locked():
            everyone = self._appends.of(path)
            earlier = [each for each in everyone if not self._is_present(each)]
            if not earlier or old_size <= floor or not self.may_have_unknown_lines(path, old_size):
                return old_size
            with _content(path) as content:
                spans = unclaimed_lines(content, earlier, ByteSpan(floor, self._end_of_earlier(path, old_size)))
                moved = moved_by(spans or [], content, everyone)
            if spans is None or (spans and not self._is_new(path)):
                self._doubts.add(path)
            elif spans:
                self._aside.cut_out(path, spans, repeated_from=old_size, is_foreign=True)
                self._update(path, moved)
                return old_size - sum(end - start for start, end in spans)
        return old_size

    def _cut(
        self, path: str, point: LogPoint, old_size: int, floor: int, chooses: Choice, *, spares_rest: bool = False
    ) -> None:
        has_ended = self._record.has_note(ENDED_RUN)
        with self._appends.locked():
            everyone = self._appends.of(path)
            ranges = list(filter(chooses, self._own(path)))
            copies = self._copies.to_cut(path, point.at)
            in_copies = [each for copy in copies for each in self._cut_copy(copy, ranges, point).changed]
            with _content(path) as content:
                # On a new machine, this attempt's first lines may be where the lost ones were, and equal them.
                rest = (each.offset for each in everyone if spares_rest and each.size and not chooses(each))
                limit = min(rest, default=None)
                searched = content if limit is None else content[:limit]
                cut = plan_cut(searched, ranges, point, old_size=old_size, floor=floor, are_all_there=has_ended)
                moved = moved_by(cut.spans, content, everyone)
            if cut.spans:
                self._aside.cut_out(path, cut.spans, repeated_from=old_size, is_foreign=False)
            self._update(path, [*moved, *cut.changed, *(each for each in in_copies if each.size)])

    def _cut_copy(self, copy: str, ranges: list[AppendedRange], point: LogPoint) -> LogCut:
        with _content(copy) as content:
            cut = plan_cut(content, ranges, point, old_size=0)
        if cut.spans:
            self.cut_copies.add(copy)
        # The lines that replace these go to another file, where they can't be counted.
        if cut.spans and not self._aside.cut_out(copy, cut.spans, repeated_from=0):
            os.unlink(copy)
        return cut

    def _update(self, path: str, ranges: list[AppendedRange]) -> None:
        self._appends.end_range(path)
        self._appends.update(ranges)

    def _own(self, path: str) -> list[AppendedRange]:
        return [each for each in self._appends.of(path) if each.size and self._is_own(each)]

    def _is_own(self, appended: AppendedRange) -> bool:
        rank = self._record.rank
        if appended.rank == rank or self._is_present(appended):
            return appended.rank == rank
        return appended.rank % max(_world_size(), rank + 1) == rank

    def _is_present(self, appended: AppendedRange) -> bool:
        return appended.attempt == self._appends.attempt


def _world_size() -> int:
    # A loop has begun, so torch is imported.
    from seamark._torch.group import world_size

    given = os.environ.get("WORLD_SIZE", "")
    return max(world_size(), int(given) if given.isdecimal() else 1)


@contextlib.contextmanager
def _content(path: str) -> Iterator[Content]:
    with io.FileIO(path) as file, contextlib.ExitStack() as stack:
        content: Content
        try:
            content = stack.enter_context(mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_READ))
        except (OSError, ValueError):
            # The file is empty, or its file system has no mappings.
            content = file.readall()
        yield content
