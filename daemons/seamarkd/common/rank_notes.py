"""Joins the notes that several ranks send about their own files, such as ``log0.gz`` and ``log1.gz``, into one.

The joined note has a pattern for the shell, ``log*.gz``. It stays the same however many ranks send theirs.
"""

from __future__ import annotations

import re

from seamark._protocol.messages import NoteSender

ANY_RANK = "*"
_NUMBER = re.compile(r"(\d{1,9}|\*)")
_LETTER = re.compile(r"[^\W\d_]")


def joined(known: str, new: str, sender: NoteSender) -> str | None:
    """Returns the note that stands for both, or None if they are about different things.

    Args:
        known: a note that the job has already, which may be a joined one.
        new: the note that has arrived.
        sender: the rank that has sent it.
    """
    known_words, new_words = known.split(" "), new.split(" ")
    if len(known_words) != len(new_words):
        return None
    words = []
    for known_word, new_word in zip(known_words, new_words, strict=True):
        word = known_word if known_word == new_word else _joined_name(known_word, new_word, sender)
        if word is None:
            return None
        words.append(word)
    return " ".join(words)


def names_rank(text: str, sender: NoteSender) -> bool:
    """Whether a name in the note has the number of its sender, which is one of several ranks."""
    numbers = [number for word in text.split(" ") if _LETTER.search(word) for number in _NUMBER.findall(word)]
    return sender.world_size > 1 and any(_is_own(number, sender) for number in numbers)


def _is_own(number: str, sender: NoteSender) -> bool:
    return number != ANY_RANK and int(number) in (sender.rank, sender.local_rank)


def _joined_name(known: str, new: str, sender: NoteSender) -> str | None:
    known_parts, new_parts = _NUMBER.split(known), _NUMBER.split(new)
    # A number that stands alone, such as a step or a size, is not a rank's part of a name.
    if known_parts[::2] != new_parts[::2] or not _LETTER.search(new):
        return None
    for index in range(1, len(known_parts), 2):
        first, second = known_parts[index], new_parts[index]
        if first == second:
            continue
        if not _is_own(second, sender) or (first != ANY_RANK and int(first) >= sender.world_size):
            return None
        known_parts[index] = ANY_RANK
    return "".join(known_parts)
