"""Splits a rank's log output into lines and pages for display, without I/O."""

from __future__ import annotations

from seamark._protocol.messages import LogPiece
from seamarkd.views.text import COLOUR, printable

PIECE = 32_768
"""Number of log bytes shown per page."""


def lines_of(piece: LogPiece) -> list[str]:
    """Splits a log chunk into lines without colours or control characters. A progress bar shows its last state."""
    text = piece.text.encode(errors="surrogateescape").decode(errors="replace")
    lines = text.removesuffix("\n").split("\n") if text else []
    return [printable(COLOUR.sub("", line.rstrip("\r").rpartition("\r")[2]).expandtabs()) for line in lines]


def earlier(piece: LogPiece, asked: int) -> int | None:
    """Returns the offset of the previous log chunk, or None if there is none.

    ``asked`` is the requested offset, or -1 for the end of the log. If the chunk starts after ``asked``, the start of
    the log was deleted and this is the oldest remaining chunk.
    """
    return max(0, piece.offset - PIECE) if piece.offset > 0 and not 0 <= asked < piece.offset else None


def later(piece: LogPiece) -> int | None:
    """Returns the offset of the next log chunk, or None at the end of the log."""
    end = piece.offset + len(piece.text.encode(errors="surrogateescape"))
    return end if end < piece.size else None
