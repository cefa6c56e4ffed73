"""Finds files by the beginning of their names, without listing a directory once for each file in it."""

from __future__ import annotations

import bisect
import contextlib
import os
from collections.abc import Iterator


class Listings:
    """The sorted names in directories."""

    def __init__(self) -> None:
        self._kept: dict[str, tuple[int, list[str]]] | None = None

    @contextlib.contextmanager
    def kept(self) -> Iterator[None]:
        """Lists a directory again in this block only if its time has changed, or after `forget`."""
        self._kept = {}
        try:
            yield
        finally:
            self._kept = None

    def forget(self) -> None:
        """Notes that this process has changed a directory, whose time may be too coarse to show that."""
        if self._kept:
            self._kept.clear()

    def starting_with(self, prefix: str) -> list[str]:
        """Returns the paths in the directory of ``prefix`` that begin with it."""
        directory, beginning = os.path.split(prefix)
        try:
            names = self._names(directory or os.curdir)
        except OSError:
            return []
        start = bisect.bisect_left(names, beginning)
        end = bisect.bisect_right(names, beginning, key=lambda name: name[: len(beginning)])
        return [os.path.join(directory, name) for name in names[start:end]]

    def _names(self, directory: str) -> list[str]:
        kept = {} if self._kept is None else self._kept
        changed_at = os.stat(directory).st_ctime_ns
        listing = kept.get(directory)
        if listing is None or listing[0] != changed_at:
            listing = kept[directory] = changed_at, sorted(os.listdir(directory))
        return listing[1]
