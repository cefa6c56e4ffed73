"""The output of a rank as lines for a page. Pure."""

from __future__ import annotations

from seamark.protocol.messages import LogPiece
from seamarkd.views.text import COLOUR, printable

PIECE = 32_768
"""Bytes on a page."""


def lines_of(piece: LogPiece) -> list[str]:
    """The lines of a piece without colours and control characters. Of a progress bar, its last state is shown."""
    text = piece.text.encode(errors="surrogateescape").decode(errors="replace")
    lines = text.removesuffix("\n").split("\n") if text else []
    return [printable(COLOUR.sub("", line.rstrip("\r").rpartition("\r")[2]).expandtabs()) for line in lines]


def earlier(piece: LogPiece, asked: int) -> int | None:
    """The offset of the piece before this one; None if this is the first.

    ``asked`` is the offset that was asked for; -1 for the end. A piece that begins later is the first that is left: the
    beginning of the log was deleted.
    """
    return max(0, piece.offset - PIECE) if piece.offset > 0 and not 0 <= asked < piece.offset else None


def later(piece: LogPiece) -> int | None:
    """The offset of the piece after this one; None if this is the last."""
    end = piece.offset + len(piece.text.encode(errors="surrogateescape"))
    return end if end < piece.size else None
