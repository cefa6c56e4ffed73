"""Finds a growing file that the script rewrites as a whole, if it lacks its earlier content after a resume.

A script may write such a file from an object that no snapshot covers, such as the index of a shelf. The resumed script
would then replace all earlier rows with a few new ones. A *history* has grown more than once and never shrunk. If it
loses half of its size, the resume is wrong. Any other file may have shrunk by right, so both versions are kept.
"""

from __future__ import annotations

import contextlib
import os
from collections.abc import Callable, Collection, Mapping
from pathlib import Path

from seamark._auto.files.aside import Aside, fill, fill_from
from seamark._auto.record.pieces import Piece
from seamark._base.shown_paths import shown_path
from seamark._worker.connection.notices import tell_user

MOST_FILES, LARGEST = 64, 64 << 20
IMAGES = (".png", ".jpg", ".jpeg", ".pdf", ".svg")
"""The size of a plot goes up and down as it gains points, and so says nothing about lost ones."""


class Rewrites:
    """Follows the sizes of the files that steps open with "w".

    Args:
        refuse: ends the attempt for the given cause, unless the user accepts a difference.
    """

    def __init__(self, aside: Aside, refuse: Callable[[str], None]) -> None:
        self._refuse = refuse
        self._histories = set[str]()
        self._aside, self._sizes, self._opened = aside, dict[str, int](), set[str]()
        self._growing, self._shrunk = set[str](), set[str]()
        self._expected: dict[str, int] = {}
        """The size at the restored snapshot of each file that this process has not rewritten yet."""

    def before_write(self, path: str) -> None:
        """Notes that a step is about to rewrite ``path``."""
        self.before_leaving(path)
        if path.endswith(IMAGES):
            return
        if path in self._opened:
            self._note_size(path)
        if path in self._sizes or len(self._opened) < MOST_FILES:
            self._opened.add(path)

    def before_leaving(self, path: str) -> None:
        """Notes that the script is about to replace, rename or remove what it has written to ``path``."""
        if path in self._opened:
            self._compare(path)

    def at_snapshot(self, held: Collection[str]) -> dict[str, int]:
        """Returns the sizes of the files that have grown, and never shrunk. The ``held`` ones are still open."""
        self._opened.difference_update(held)
        while self._opened:
            self._compare(path := self._opened.pop())
            self._note_size(path)
        self._sizes = dict(list(self._sizes.items())[-MOST_FILES:])
        self._growing, self._shrunk = self._growing & self._sizes.keys(), self._shrunk & self._sizes.keys()
        return {path: self._sizes[path] for path in self._growing - self._shrunk}

    def histories(self) -> list[str]:
        """Returns those files of the last `at_snapshot` that have grown more than once."""
        self._histories &= self._growing - self._shrunk
        return sorted(self._histories)

    def resume(self, saved: Mapping[str, int], histories: Collection[str]) -> None:
        """Keeps a copy of each file in ``saved``, a result of `at_snapshot`, until it is rewritten."""
        self._histories.update(histories)
        waiting = self._aside.waiting(saved)
        # What an earlier loop has written in this process is not the resumed script's version.
        self._opened.difference_update(saved)
        for path, size in saved.items():
            with contextlib.suppress(OSError):
                if path not in waiting and os.path.getsize(path) <= LARGEST:
                    self._aside.keep(path, Path(path), is_waiting=True)
                self._sizes[path] = self._expected[path] = size
                self._growing.add(path)

    def finish(self) -> None:
        """Drops the copies that are not needed."""
        for path in list(self._expected):
            self._compare(path)

    def _note_size(self, path: str) -> None:
        with contextlib.suppress(OSError):
            size = os.path.getsize(path)
            if size > (before := self._sizes.pop(path, size)):
                if path in self._growing:
                    self._histories.add(path)
                self._growing.add(path)
            elif _has_shrunk(before, size):
                self._shrunk.add(path)
            self._sizes[path] = size

    def _compare(self, path: str) -> None:
        if (expected := self._expected.pop(path, None)) and (piece := self._aside.waiting([path]).get(path)):
            with contextlib.suppress(OSError):
                if not os.path.exists(path) or not _has_shrunk(expected, os.path.getsize(path)):
                    self._aside.drop(piece)
                    return
                if path in self._histories and 2 * os.path.getsize(path) < expected:
                    piece = self._refuse_resume(path, piece)
                self._sizes.pop(path, None)
                tell_user(
                    f"the resumed script has rewritten {shown_path(path)} without its earlier content, which is "
                    f"kept as {shown_path(self._aside.put_beside(piece))}. The script probably writes it from an "
                    "object that snapshots don't cover"
                )

    def _refuse_resume(self, path: str, piece: Piece) -> Piece:
        """Ends the attempt with the earlier content in its place. If the run goes on, returns that content's piece."""
        rewritten = Path(path).read_bytes()
        fill_from(path, str(self._aside.file_of(piece)))
        self._aside.drop(piece)
        self._refuse(f"the resumed script has rewritten {shown_path(path)} without its earlier content")
        self._aside.keep(path, Path(path), is_waiting=True)
        fill(path, [rewritten])
        return self._aside.waiting([path])[path]


def _has_shrunk(before: int, now: int) -> bool:
    """Whether a file has lost content. A compressed one may also get a few bytes shorter with a further row."""
    return now < 0.99 * before
