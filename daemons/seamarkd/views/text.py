"""Formats dates, durations and user names, and escapes control characters in untrusted text."""

from __future__ import annotations

import json
import re
from datetime import datetime
from typing import TYPE_CHECKING

from seamark._base.printable import printable as printable

if TYPE_CHECKING:
    from rich.text import Text

COLOUR = re.compile(r"\x1b\[[0-9;:]*m")


def styled(*parts: str | tuple[str, str]) -> Text:
    """Builds an escaped rich ``Text`` from strings and (text, style) pairs. Markup and emoji codes have no effect."""
    # Importing rich takes a seventh of the time of a command that prints nothing with it.
    from rich.text import Text

    return Text.assemble(
        *(printable(part) if isinstance(part, str) else (printable(part[0]), part[1]) for part in parts)
    )


def printable_log_line(line: str) -> list[str]:
    """A line of a worker's output for a terminal: colours stay, other control characters become escapes.

    A carriage return, as in a progress bar, begins another line.
    """
    return [_with_colours(part) for part in line.rstrip("\r").split("\r") if part] or [""]


def _with_colours(text: str) -> str:
    colours = COLOUR.findall(text)
    pieces = [printable(piece.expandtabs()) for piece in COLOUR.split(text)]
    shown = pieces[0] + "".join(colour + piece for colour, piece in zip(colours, pieces[1:], strict=True))
    return shown + "\x1b[0m" if colours else shown


def printable_json(text: str) -> str:
    """Returns equivalent JSON text with control characters and invisible characters escaped."""
    if text.isascii():
        return text
    return "".join(char if char.isprintable() or char == "\n" else json.dumps(char)[1:-1] for char in text)


def date_and_time(at: float, *, seconds: bool = False) -> str:
    """A Unix time as a local date and time: ``2026-03-01 14:05``."""
    return datetime.fromtimestamp(at).strftime("%Y-%m-%d %H:%M:%S" if seconds else "%Y-%m-%d %H:%M")


def time_of_day(at: float) -> str:
    """A Unix time as a local time: ``14:05:30``."""
    return datetime.fromtimestamp(at).strftime("%H:%M:%S")


def step_text(step: int) -> str:
    """Formats the step of a rank or replica group. The value -1, before the first step, becomes ``none yet``."""
    return str(step) if step >= 0 else "none yet"


def duration(seconds: float) -> str:
    """Formats a duration in a suitable unit, for example ``3.2 s``, ``5 min``, ``7 h`` or ``3 d``."""
    if seconds < 10:
        return f"{seconds:.1f} s"
    for limit, unit, name in ((120, 1, "s"), (7_200, 60, "min"), (172_800, 3_600, "h")):
        if seconds < limit:
            return f"{seconds / unit:.0f} {name}"
    return f"{seconds / 86_400:.0f} d"
