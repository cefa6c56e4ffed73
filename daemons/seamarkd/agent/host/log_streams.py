"""Tells which bytes of a rank's log were written to stderr, by the copy from ``keeper/children/stderr_copy.py``."""

from __future__ import annotations

import re

LINE = re.compile(rb"[^\n]*\n|[^\n]+")
COPIED = re.compile(rb"[^\0]+")
TORCH_MESSAGE = re.compile(rb"(\[rank\d+\]:)?\[[IWEF]\d{3,4} [\d:.]+ \S+:\d+\] ")
"""The beginning of a line that torch's C++ code writes to stderr. No copy has these."""


def stream_changes(block: bytes, copy: bytes) -> list[int]:
    """The positions in a block of a log at which the other stream begins. The first one begins stderr.

    ``copy`` is the same part of the copy. It counts only where it equals the log: it may be that of an earlier log.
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
