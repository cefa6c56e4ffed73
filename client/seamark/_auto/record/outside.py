"""Follows the run's folders outside of the working directory, such as ``../logs``, when a project is moved or copied.

The record names such a folder by the absolute path that it had first. If the folder belongs to the project, that name
becomes one more root, which leads to the folder beside the present working directory.
"""

from __future__ import annotations

import os
import sys
from collections.abc import Mapping

from seamark._auto.record.events import Event, Note, RunRecord, TrainingStarted, Wrote, only
from seamark._auto.record.names import is_below
from seamark._worker.host import launched

OUTSIDE = "folder outside of the working directory"
"""The name of the `Note` with a folder's path, that path from the working directory, and whether the script has
spelled it in the second way."""

_noted: set[tuple[str, bool]] = set()


def note_write(record: RunRecord, given: str, path: str) -> None:
    """Notes where a folder lies, if the script is about to write ``path`` in it, which it has spelled as ``given``."""
    working = record.roots["."]
    if record.portable(path) != path or is_below(working, path) or is_below(path, working):
        return
    above = os.path.commonpath([working, path])
    folder = os.path.join(above, os.path.relpath(path, above).partition("/")[0])
    is_relative = not os.path.isabs(given) and is_below(os.getcwd(), working) and os.path.abspath(given) == path
    if (folder, is_relative) in _noted:
        return
    _noted.add((folder, is_relative))
    # The same command names the same folder from anywhere.
    is_in_command = not launched.is_below_launcher() and any(folder in word for word in sys.argv[1:])
    if is_relative or not is_in_command:
        record.add(Note(OUTSIDE, [folder, os.path.relpath(folder, working), is_relative]))


def with_moved(roots: Mapping[str, str], events: list[Event]) -> dict[str, str]:
    """Returns ``roots`` with the recorded folders that are elsewhere for the working directory in ``roots``.

    A script may have derived an absolute path from its own. Then the copies of the run's files show that it has.
    """
    moved = {}
    for note in only(Note, events):
        if note.name == OUTSIDE:
            folder, relative, is_relative = note.value
            here = _beside(roots, relative)
            if here != folder and (is_relative or _has_copies(folder, here, events)):
                moved[folder] = here
    return {**roots, **moved}


def left_behind(roots: Mapping[str, str], events: list[Event]) -> set[str]:
    """Returns the recorded folders that have not followed the working directory, given a result of `with_moved`.

    They may be those of a copy's original.
    """
    folders = (note.value for note in only(Note, events) if note.name == OUTSIDE)
    return {folder for folder, relative, _ in folders if _beside(roots, relative) != folder} - roots.keys()


def _beside(roots: Mapping[str, str], relative: str) -> str:
    return os.path.normpath(os.path.join(roots["."], relative))


def _has_copies(folder: str, here: str, events: list[Event]) -> bool:
    files = [each.path for each in only(Wrote, events) if each.kind != "directory"]
    files += [each.directory for each in only(TrainingStarted, events)]
    return any(os.path.lexists(here + path.removeprefix(folder)) for path in files if is_below(path, folder))
