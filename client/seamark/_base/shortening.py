"""Shortens texts, and says how many characters are missing."""

from __future__ import annotations

import shlex
from collections.abc import Iterable

LISTED = 8
"""The default maximum number of names shown in a list. The rest are only counted."""

NOTE_IN_LOG = "seamark note: "
"""Begins a line in a rank's log which ``seamark run`` does not print."""
UNPROTECTED = "not protected: "
"""The prefix of a message saying that a run gets no snapshots."""
RUN_WITH = ", run the command with "
"""Precedes the options, in a shell's syntax, that end a message."""
WHOLE_LIST = "\nall of them: "
"""Separates a warning that abbreviates a list of names from the complete list."""


def run_with(options: Iterable[str]) -> str:
    """Returns the end of a sentence that suggests adding ``options`` to the command."""
    return RUN_WITH + shlex.join(options)


def without_whole_list(note: str) -> str:
    """Strips the complete list of names from a warning, for display in the terminal and the status."""
    return note.partition(WHOLE_LIST)[0]


def shortened(text: str, limit: int) -> str:
    """Truncates ``text`` to ``limit`` characters, keeping its start and marking the omission."""
    if len(text) <= limit:
        return text
    kept = max(0, limit - len(_mark(len(text))))
    return f"{text[:kept]}{_mark(len(text) - kept)}"[:limit]


def shortened_front(text: str, limit: int) -> str:
    """Truncates ``text`` to ``limit`` characters, keeping its end, the most useful part of a traceback or log."""
    if len(text) <= limit:
        return text
    kept = max(0, limit - len(_mark(len(text))))
    return f"{_mark(len(text) - kept)}{text[len(text) - kept :]}"[:limit]


def listed(names: Iterable[object], limit: int = LISTED) -> str:
    """The first names, and how many more there are."""
    found = list(names)
    more = len(found) - limit
    return ", ".join(map(str, found[:limit])) + (f" and {more} more" if more > 0 else "")


def without_full_stop(text: str) -> str:
    """Removes a trailing period, but not an ellipsis, so that ``text`` fits into a longer sentence."""
    return text if text.endswith("..") else text.removesuffix(".")


def _mark(missing: int) -> str:
    return f"[... {missing:,} characters left out ...]"


def size_in_words(size: int) -> str:
    """Formats a number of bytes, for example as ``1.5 MB``."""
    unit, name = (1e9, "GB") if size >= 1e9 else (1e6, "MB") if size >= 1e6 else (1e3, "kB")
    return f"{size / unit:.1f} {name}"
