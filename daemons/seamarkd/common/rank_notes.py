"""Joins the notes that several ranks send about their own files, such as ``log0.gz`` and ``log1.gz``, into one.

The joined note has a pattern for the shell, ``log*.gz``. It stays the same however many ranks send theirs.
"""

from __future__ import annotations

import re
from collections.abc import Collection

ANY_RANK = "*"
_NUMBER = re.compile(r"(\d{1,9}|\*)")
_LETTER = re.compile(r"[^\W\d_]")


def joined(known: str, new: str, own_numbers: Collection[int], world_size: int) -> str | None:
    """Returns the note that stands for both, or None if they are about different things.

    Args:
        known: a note that the job has already, which may be a joined one.
        new: the note that a rank has sent.
        own_numbers: the rank and the local rank of its sender.
        world_size: the number of ranks.
    """
    known_words, new_words = known.split(" "), new.split(" ")
    if len(known_words) != len(new_words):
        return None
    words = []
    for known_word, new_word in zip(known_words, new_words, strict=True):
        word = known_word if known_word == new_word else _joined_name(known_word, new_word, own_numbers, world_size)
        if word is None:
            return None
        words.append(word)
    return " ".join(words)


def may_be_joined(text: str, world_size: int) -> bool:
    """Whether a name in the note has a number that could be a rank's, so that `joined` may soon replace the note."""
    numbers = [number for word in text.split(" ") if _LETTER.search(word) for number in _NUMBER.findall(word)]
    return world_size > 1 and ANY_RANK not in numbers and any(int(number) < world_size for number in numbers)


def _joined_name(known: str, new: str, own_numbers: Collection[int], world_size: int) -> str | None:
    known_parts, new_parts = _NUMBER.split(known), _NUMBER.split(new)
    # A number that stands alone, such as a step or a size, is not a rank's part of a name.
    if known_parts[::2] != new_parts[::2] or not _LETTER.search(new):
        return None
    for index in range(1, len(known_parts), 2):
        first, second = known_parts[index], new_parts[index]
        if first == second:
            continue
        is_own = second != ANY_RANK and int(second) in own_numbers
        if not is_own or (first != ANY_RANK and int(first) >= world_size):
            return None
        known_parts[index] = ANY_RANK
    return "".join(known_parts)
