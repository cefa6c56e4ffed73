"""Reads text files that users write: UTF-8, with or without a byte-order mark, with any line ends."""

from __future__ import annotations

import io
from pathlib import Path

NOT_UTF8 = "is not UTF-8 text (it may be UTF-16 or Latin-1): save the file as UTF-8"


def read_text(path: Path) -> str:
    """Returns the text of a file. Raises an OSError if it can't be read, or the error of `decode`."""
    return decode(path.read_bytes())


def decode(data: bytes) -> str:
    """Returns the text in a file's bytes, with ``\\n`` at the end of each line.

    Raises:
        ValueError: the bytes are not UTF-8 text. The message is meant to follow the file's name.
    """
    try:
        text = io.TextIOWrapper(io.BytesIO(data), "utf-8-sig").read()
    except UnicodeDecodeError:
        raise ValueError(NOT_UTF8) from None
    # UTF-16 without a byte-order mark is also valid UTF-8, with a zero beside each letter.
    if "\0" in text:
        raise ValueError(NOT_UTF8)
    return text
