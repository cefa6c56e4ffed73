"""Formats counts for user-facing messages."""

from __future__ import annotations


def counted(number: int, word: str) -> str:
    """Formats a count with its noun, such as ``1 rank`` or ``2 ranks``. The plural is formed by appending an s."""
    return f"{number} {word}" if number == 1 else f"{number} {word}s"
