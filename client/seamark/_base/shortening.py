"""Shortens texts, and says how many characters are missing."""

from __future__ import annotations

from collections.abc import Iterable

LISTED = 8
"""Names in a list; of the others only the number is given."""

NOTE_IN_LOG = "seamark note: "
"""Begins a line in a rank's log which the job also has among its notes."""
UNPROTECTED = "not protected: "
"""Begins a note which says that a training gets no snapshots. ``seamark status`` shows it as a warning."""
WHOLE_LIST = "\nall of them: "
"""In a note, it is followed by a list of which the text before has only the first names."""


def without_whole_list(note: str) -> str:
    """A note as the terminal and the status show it."""
    return note.partition(WHOLE_LIST)[0]


def shortened(text: str, limit: int) -> str:
    """The beginning of the text, if it has more than ``limit`` characters."""
    if len(text) <= limit:
        return text
    kept = max(0, limit - len(_mark(len(text))))
    return f"{text[:kept]}{_mark(len(text) - kept)}"[:limit]


def shortened_front(text: str, limit: int) -> str:
    """The end of the text, if it has more than ``limit`` characters. Tracebacks and logs say most at their end."""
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
    """The text as a part of a longer sentence. An ellipsis stays."""
    return text if text.endswith("..") else text.removesuffix(".")


def _mark(missing: int) -> str:
    return f"[... {missing:,} characters left out ...]"
