"""Numbers in sentences for users."""

from __future__ import annotations


def counted(number: int, word: str) -> str:
    """``1 rank`` or ``2 ranks``, for a word whose plural ends with an added s."""
    return f"{number} {word}{'s' * (number != 1)}"
