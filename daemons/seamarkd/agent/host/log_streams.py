"""Tells which bytes of a rank's log were written to stderr, by the copy from ``keeper/children/stderr_copy.py``."""

from __future__ import annotations

import re

LINE = re.compile(rb"[^\n]*\n|[^\n]+")
COPIED = re.compile(rb"[^\0]+")
TORCH_MESSAGE = re.compile(rb"(\[rank\d+\]:)?\[[IWEF]\d{3,4} [\d:.]+ \S+:\d+\] ")
"""Matches the start of a line that torch's C++ code writes to stderr. The stderr copy lacks these lines."""


def stream_changes(block: bytes, copy: bytes) -> list[int]:
    """Returns the positions at which a log block switches between stdout and stderr, starting in stdout.

    ``copy`` is the same byte range of the stderr copy. It is used only where it equals the log, because it may belong
    to an earlier log.
    """
    changes: list[int] = []
    for line in LINE.finditer(block):
        parts = [line] if TORCH_MESSAGE.match(line[0]) else COPIED.finditer(copy, *line.span())
        for part in parts:
            begin, end = part.span()
            if part[0] != block[begin:end]:
                continue
            if changes and changes[-1] == begin:
                changes[-1] = end
            else:
                changes += begin, end
    return changes
