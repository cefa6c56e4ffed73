"""Judges the files of ``seamark.checkpoints`` in release 0.1.0.

That release wrote unfinished files beside the others and the marker last, and its marker has no time.
"""

from __future__ import annotations

import os
import re
from collections.abc import Collection

MARKED_WITHIN_NS = 2_000_000_000
"""The marker followed the ``.pt`` this soon, unless the disk was slow."""

_FILE = re.compile(r"(?P<stem>step_(?P<step>[0-9]{8}|[1-9][0-9]{8,}))(?P<suffix>\.pt|\.pt\.tmp|\.done\.tmp)")


def is_unchanged_since_marker(file: os.stat_result, marker: os.stat_result) -> bool:
    """Whether no program has written a file since its marker without a time. Both are results of lstat(2)."""
    # A file that was put there later has a later ctime, whatever its mtime is. The ctime is also later if the file was
    # copied with its mtime or got another owner; such a file is recognised by its mtime.
    age = marker.st_mtime_ns - file.st_mtime_ns
    return age >= 0 and (file.st_ctime_ns <= marker.st_mtime_ns or age <= MARKED_WITHIN_NS)


def leftovers(names: Collection[str], *, is_used: bool) -> list[str]:
    """Returns those of a directory's file names that a killed save may have left, in the order of their steps.

    A ``.pt`` without a marker counts only if the directory ``is_used`` by Seamark. Elsewhere a script has written it.
    """
    found = []
    for match in filter(None, map(_FILE.fullmatch, names)):
        is_unfinished = match["suffix"] != ".pt"
        if is_unfinished or (is_used and f"{match['stem']}.done" not in names):
            found.append((int(match["step"]), match[0]))
    return [name for _, name in sorted(found)]
