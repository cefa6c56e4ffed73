"""Pins a copy of Seamark and tracks the user's source files for a rank that runs without daemons."""

from __future__ import annotations

import contextlib
import os
import sys
from collections.abc import Callable

from seamark._base import kept_sources
from seamark._base.code_copy import CodeCopy, import_from, search_path
from seamark._base.source_files import SOURCE_FILES


class OwnCode:
    """Keeps a monitor's children and services on the Seamark version it started with. ``report`` prints a message."""

    def __init__(self, report: Callable[[str], None]) -> None:
        self._report = report
        self._copy: CodeCopy | None = None
        self._place = ""
        script = getattr(sys.modules["__main__"], "__file__", None) or ""
        self._directory = os.path.dirname(os.path.realpath(script))
        SOURCE_FILES.watch_imports()
        with contextlib.suppress(OSError), open(script, "rb") as file:
            SOURCE_FILES.add(os.path.basename(script), file.read())

    def copy_to(self, directory: str) -> None:
        """Copies Seamark into ``directory`` and redirects imports there. Later calls do nothing."""
        if self._place:
            return
        self._place = os.path.join(directory, "code")
        os.environ.setdefault(kept_sources.DIRECTORY, os.path.join(directory, "kept"))
        try:
            copy = CodeCopy({})
            copy.write(self._place)
        except OSError as error:
            self._report(f"can't copy Seamark for this rank ({error}): don't upgrade it while the job runs")
            return
        self._copy = copy
        import_from(self._place)
        copy.back_up(self._place)
        os.environ |= search_path(self._place, os.environ)

    def restore(self) -> None:
        """Write the copy again if it was removed: a local agent that fails removes the directory."""
        if self._copy is not None:
            try:
                os.makedirs(os.path.dirname(self._place), 0o700, exist_ok=True)
                self._copy.write(self._place)
            except OSError as error:
                self._report(f"this rank's copy of Seamark was removed, and can't be written again: {error}")

    def begin_child(self) -> None:
        """Starts tracking the user's source files in a newly forked child."""
        kept_sources.begin(self._directory)
        SOURCE_FILES.begin(self._directory)
