"""Keeps the `Writing` events of one kind: those of earlier attempts, and those that this process adds."""

from __future__ import annotations

import contextlib
import os
from collections.abc import Callable, Iterable, Iterator

from msgspec.structs import replace

from seamark._auto.files.aside import Aside
from seamark._auto.record.events import Event, RunRecord, Writer, Writing, only
from seamark._auto.record.stored_records import has_peers
from seamark._worker.host import launched


def has_unfinished_files(events: list[Event]) -> bool:
    """Whether the script keeps a file open, or changes one in place, which its own resume would not continue."""
    latest = {(each.writer, each.path): each for each in only(Writing, events)}
    return any(not each.is_over and not may_be_diagnostics(each.path) for each in latest.values())


def may_be_diagnostics(path: str) -> bool:
    """Whether a name is like that of a compiled library's log, such as NCCL's."""
    return ".log" in os.path.basename(path)


class Writings:
    """The files that one kind of writer has.

    Attributes:
        earlier: for each path, the latest event of the earlier attempts.
        first_at: for each path, the time of its first event.
        shared: the paths that several ranks of one attempt have written.
    """

    def __init__(self, record: RunRecord, events: list[Event], writer: Writer) -> None:
        self._record, self._writer, self._present = record, writer, dict[str, Writing]()
        self.earlier, self.shared = dict[str, Writing](), set[str]()
        self.first_at: dict[str, float] = {}
        for each in only(Writing, events):
            if each.writer == writer:
                before = self.earlier.get(path := record.absolute(each.path), each)
                if (before.job, before.restarts) == (each.job, each.restarts) and before.rank != each.rank:
                    self.shared.add(path)
                self.earlier[path] = each
                self.first_at.setdefault(path, each.at)

    def of_rank(self) -> dict[str, Writing]:
        """Returns the part of `earlier` that this rank has recorded."""
        return {path: each for path, each in self.earlier.items() if each.rank == self._record.rank}

    def begin(self, path: str, stage: int, **flags: bool) -> None:
        """Records that the writer has ``path``, unless this process has done so. ``flags`` are fields of `Writing`."""
        if path not in self._present:
            self._present[path] = replace(Writing(self._record.portable(path), self._writer, stage), **flags)
            self._record.add(self._present[path])

    def end(self, path: str) -> None:
        """Records that the writer has finished ``path``."""
        if event := self._present.pop(path, None) or self.earlier.get(path):
            self._record.add(replace(event, is_over=True))

    def to_protect(
        self, paths: Iterable[str], aside: Aside, is_moved: Callable[[str], bool]
    ) -> Iterator[tuple[str, Writing]]:
        """Yields those of the earlier ``paths`` that this process has to move aside, while the host's others wait.

        A spawned process learns its rank late, so on a single host the first process takes care of all ranks.
        ``is_moved`` tells whether a path is moved rather than copied.
        """
        own = [path for path in paths if not has_peers() or self.earlier[path].rank == launched.own_rank()]
        with self._record.locked() if own else contextlib.nullcontext():
            waiting = aside.waiting(own)
            for path in filter(os.path.isfile, own):
                if path not in waiting:
                    yield path, self.earlier[path]
                elif waiting[path].attempt != aside.attempt and is_moved(path):
                    # An attempt that was killed in its setup code has left this file.
                    with contextlib.suppress(OSError):
                        aside.remove(path)
