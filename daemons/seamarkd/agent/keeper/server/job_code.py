"""The code of a job on this node: its copy of Seamark, and the log and the copies of the user's files.

The agent names a directory for them. The job's first fork server makes the copy, which also has the fork server's own
files, and the agent starts later fork servers from there.
"""

from __future__ import annotations

import contextlib
import importlib
import os
import shutil
from collections.abc import Mapping

from ..base.log import log_line
from ..children.child_process import PROGRAM
from ..shared import DIRECTORIES, code_copy, kept_sources, source_files

DIRECTORY = "SEAMARK_CODE_DIRECTORY"
"""Environment variable with the job's code directory."""
COPY = "copy"
SOURCES = "sources"
KEPT = "kept"
KEEPER_IN_COPY = "agent/seamarkd/agent/keeper"
"""The path of the fork server in the job's copy of Seamark.

It ends like the installed path, because stack traces and process lists are searched for that suffix.
"""


def program_in(directory: str) -> str:
    """The fork server's program in the job's copy."""
    return os.path.join(directory, COPY, KEEPER_IN_COPY, "__main__.py")


def back_up_own_copy() -> None:
    """Back up the job's copy of Seamark in memory in a process started by exec. Forked processes inherit the backup."""
    place, in_copy, _ = PROGRAM.rpartition(f"/{COPY}/{KEEPER_IN_COPY}/")
    if in_copy:
        with contextlib.suppress(OSError):
            code_copy.CodeCopy({}).back_up(os.path.join(place, COPY))


def _installed_release() -> str:
    # Imported here, because it takes longer than the rest of the fork server.
    from importlib.metadata import version

    return version("seamark")


class JobCode:
    """Creates the job's copy of Seamark if needed, and makes this process import from it.

    The job still runs if the copy cannot be made.

    Args:
        directory: the code directory given by the agent; empty: no copy is made.

    Attributes:
        release: the release of the Seamark that the job's workers import; empty if they have none.
        copied: whether they import it from a copy.
        error: why the copy could not be made.
        program: the script used to start a process by exec.
    """

    def __init__(self, directory: str) -> None:
        self.release = ""
        self.copied = False
        self.error = ""
        self.program = PROGRAM
        self.directory = directory
        self._place = os.path.join(directory, COPY)
        if not directory:
            return
        try:
            is_there = os.path.isdir(self._place)
            if is_there:
                code_copy.import_from(self._place)
            shared = {f"agent/{name}": path for name, path in DIRECTORIES.items()}
            self._copy = code_copy.CodeCopy({KEEPER_IN_COPY: os.path.dirname(PROGRAM), **shared})
            self._write()
        except OSError as error:
            self.error = str(error)
            log_line(f"can't copy Seamark for this job: {error}")
            return
        if not is_there:
            code_copy.import_from(self._place)
        self._copy.back_up(self._place)
        self.copied = True
        self.program = program_in(directory)

    def read_release(self) -> None:
        """Set `release`. This imports the top level of `seamark`, which loads its parts only on demand."""
        with contextlib.suppress(ImportError):
            self.release = getattr(importlib.import_module("seamark"), "__version__", "") or _installed_release()

    def restore(self) -> None:
        """Write the copy again if it was removed."""
        try:
            if self.copied:
                self._write()
        except OSError as error:
            log_line(f"the job's copy of Seamark was removed, and can't be written again: {error}")

    def remove(self) -> None:
        if self.copied:
            shutil.rmtree(self._place, ignore_errors=True)
        if self.directory:
            shutil.rmtree(os.path.join(self.directory, KEPT), ignore_errors=True)

    def variables(self, env: Mapping[str, str]) -> dict[str, str]:
        """Return the environment variables to add to ``env`` for the job's Seamark copy and the user's files."""
        names = {source_files.LOG: SOURCES, kept_sources.DIRECTORY: KEPT} if self.directory else {}
        places = {variable: os.path.join(self.directory, name) for variable, name in names.items()}
        return places | (code_copy.search_path(self._place, env) if self.copied else {})

    def _write(self) -> None:
        if not os.path.isdir(self._place):
            os.makedirs(self.directory, 0o700, exist_ok=True)
            self._copy.write(self._place)
