"""Keeps the output of writers that a resume can't continue, such as those of gzip, zip, parquet and HDF5.

A *stream* is a file that the script holds open at a snapshot, and that is no plain log. Its writer has state of its
own, and the restarted script would empty the file. So it is a finding of the census, and a resume goes back to before
it was opened, even if that replays trainings that have ended. The file is moved aside before the script runs again. A
resume in the middle of it has a known loss, and if it stands nevertheless, the earlier part ends up as
``NAME.before-step-N``. A stream that the script has closed is complete, and gets its name back.
"""

from __future__ import annotations

import contextlib
import os
import sys
import time
from collections.abc import Collection, Iterable, Mapping
from pathlib import Path

from seamark._auto.files.aside import Aside
from seamark._auto.files.writers.open_files import mapped_for_writing, open_for_writing
from seamark._auto.files.writers.writings import Writings, may_be_diagnostics
from seamark._auto.record import names
from seamark._auto.record.pieces import Piece
from seamark._base.shown_paths import shown_path
from seamark._state.known_losses import note_lost
from seamark._worker.activity.steps import STEPS
from seamark._worker.connection.notices import some, tell_user

MOST_SEEN = 10_000
LARGEST_COPY = 1 << 30
"""The limit for a stream that the run has not created. That one is copied, because the script may need it."""


class Streams:
    """Follows the streams of this process."""

    def __init__(self, writings: Writings, aside: Aside) -> None:
        self._writings, self._aside, self._started_at = writings, aside, time.time()
        self._open = set[str]()
        self._earlier_parts: list[Piece] = []
        self._opened: dict[str, tuple[float, int]] = {}
        self._first_names: dict[int, str] = {}
        self._raw_sizes: dict[str, int | None] = {}
        self._seen: dict[str, bool] = {}
        """The files that the hooks have seen opened, and whether the run has created or emptied them."""

    def before_open(self, path: str, *, empties: bool) -> None:
        """Notes a call that opens ``path`` for writing."""
        if len(self._seen) >= MOST_SEEN:
            self.forget_closed(open_for_writing())
        self._seen[path] = self._seen.get(path) or empties or not os.path.lexists(path)
        self._opened[path] = time.monotonic(), STEPS.ended

    def note_descriptor(self, path: str) -> None:
        """Notes a call of ``os.open``. A script may leak such a descriptor, so it is a stream only if it grows."""
        if len(self._raw_sizes) < MOST_SEEN:
            self._raw_sizes[path] = None

    def has_seen(self, path: str) -> bool:
        """Whether `before_open` was called for a file that may still be open."""
        return path in self._seen

    def forget_closed(self, held: Collection[str]) -> None:
        """Forgets the calls of `before_open` whose files are not among the ``held`` ones."""
        self._seen = {path: is_own for path, is_own in self._seen.copy().items() if path in held}
        self._opened = {path: when for path, when in self._opened.copy().items() if path in held}
        self._raw_sizes = {path: size for path, size in self._raw_sizes.copy().items() if path in held}

    def follow(self, held: Mapping[str, int], stage: int, trains_since: float, *, in_setup: bool = False) -> list[str]:
        """Records which of the ``held`` files, given with their flags, are streams, and returns these."""
        found = self._open & held.keys()
        for path in held.keys() - found:
            is_own = self._seen.get(path) or held[path] & (os.O_ACCMODE | os.O_APPEND) == os.O_WRONLY
            with contextlib.suppress(OSError):
                if os.path.isfile(path) and self._is_written(path, trains_since, is_own=is_own):
                    found.add(path)
                    self._writings.begin(path, stage, is_own=is_own, in_setup=in_setup)
        for path in self._open - found:
            self._writings.end(path)
        self._open = found
        return sorted(found)

    def note_closed(self) -> None:
        """Records the streams that the script has closed since the last snapshot, so that they need no replay."""
        # An exception closes a file before it is complete.
        if self._open and sys.exception() is None:
            for path in self._open - open_for_writing().keys() - mapped_for_writing():
                self._completed(path)

    def unfinished(self, paths: Iterable[str]) -> list[str]:
        """Names those of the streams ``paths`` that no earlier attempt has completed."""
        earlier = self._writings.earlier
        left = (path for path in paths if path in earlier and not earlier[path].is_over)
        return [shown_path(path) for path in left if self._is_worth_replay(path)]

    def openings(self) -> dict[str, tuple[float, int]]:
        """Returns the monotonic time and the step at which each open stream was opened, for the census."""
        paths = filter(self._is_worth_replay, sorted(self._open))
        # The numbers in a name would make a new obstacle of each epoch's file.
        kinds = {self._first_names.setdefault(names.pattern_of(path), path): path for path in paths}
        return {shown_path(first): self._opened.get(path, (0.0, 0)) for first, path in kinds.items()}

    def before_script(self) -> None:
        """Moves aside the streams that the setup code may open again."""
        self._put_away([path for path, each in self._writings.earlier.items() if each.in_setup or not each.is_over])

    def before_rerun(self, stage: int, snapshot_at: float) -> None:
        """Moves aside the streams that the start of the interrupted epoch may open again."""
        earlier = self._writings.of_rank().items()
        self._put_away([path for path, each in earlier if each.stage == stage and each.at > snapshot_at])

    def after_earlier_loop(self, stage: int) -> None:
        """Puts back the streams that a finished training loop has completed."""
        earlier = self._writings.of_rank()
        for path, piece in self._aside.waiting(earlier).items():
            if earlier[path].is_over and earlier[path].stage <= stage:
                with contextlib.suppress(OSError):
                    self._aside.put_back(piece)
                    self._completed(path)

    def resume(self, open_at_snapshot: Collection[str], held: Collection[str]) -> None:
        """Decides what becomes of the streams that were moved aside. ``held`` are the files that are open now."""
        earlier = self._writings.of_rank()
        for path, piece in self._aside.waiting(earlier).items():
            with contextlib.suppress(OSError):
                # The new writer, if there is one, then repeats its steps into a file without a name.
                if earlier[path].is_over and (path in held or path not in open_at_snapshot):
                    self._aside.put_back(piece)
                    self._completed(path)
                elif path in open_at_snapshot:
                    self._earlier_parts.append(piece)
                    note_lost(f"the earlier part of {shown_path(path)}, which stays open")
                else:
                    self._aside.release(piece)

    def put_back_earlier_parts(self) -> None:
        """Gives the parts that a resume could not continue their names back. Call it if that resume is given up."""
        while self._earlier_parts:
            with contextlib.suppress(OSError):
                self._aside.put_back(self._earlier_parts.pop())

    def keep_earlier_parts(self) -> None:
        """Puts the parts that a resume could not continue beside the new files. Call it once that resume stands."""
        parts = []
        while self._earlier_parts:
            with contextlib.suppress(OSError):
                parts.append(shown_path(self._aside.put_beside(self._earlier_parts.pop(0))))
        if parts:
            tell_user(
                f"a resume can't continue the files that the script keeps open, so their earlier parts are kept as "
                f"{some(parts, ', ')}. These lack what the writer had not flushed, and may have repeated steps",
                tuple(parts),
            )

    def _is_worth_replay(self, path: str) -> bool:
        """Whether a stream is more than the diagnostics of a compiled library, such as NCCL."""
        return path in self._seen or not may_be_diagnostics(path)

    def _is_written(self, path: str, trains_since: float, *, is_own: bool) -> bool:
        """Whether training writes an open file. Many libraries open a dataset for writing, and never change it."""
        if path in self._raw_sizes:
            before, self._raw_sizes[path] = self._raw_sizes[path], os.path.getsize(path)
            return before not in (None, self._raw_sizes[path])
        # Compiled code may keep all changes in memory, and only its time shows that it has created the file.
        since = trains_since if path in self._seen else self._started_at
        return is_own or path in self._writings.earlier or os.path.getmtime(path) > since

    def _completed(self, path: str) -> None:
        if path in self._open:
            self._open.discard(path)
            self._writings.end(path)

    def _put_away(self, paths: list[str]) -> None:
        for path, each in self._writings.to_protect(
            paths, self._aside, lambda path: self._writings.earlier[path].is_own
        ):
            try:
                if each.is_own:
                    self._aside.remove(path, is_waiting=True, rank=each.rank)
                elif os.path.getsize(path) <= LARGEST_COPY:
                    self._aside.keep(path, Path(path), is_waiting=True, rank=each.rank)
                else:
                    raise OSError(0, "it is too large for a copy")
            except OSError as error:
                tell_user(f"the restarted script may overwrite {path}, and Seamark can't keep it: {error.strerror}")
