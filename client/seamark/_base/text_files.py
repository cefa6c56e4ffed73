"""Reads text files that users write, from any editor and operating system.

UTF-8 and UTF-16 are accepted, with or without a byte-order mark, with any line ends. A file in a legacy encoding is
accepted only if its non-ASCII letters are in comments: the file does not say which encoding it has.

Only the standard library is imported: machines without Seamark's packages also read a HOSTFILE.
"""

from __future__ import annotations

import codecs
import re
from pathlib import Path
from re import Pattern

HASH_COMMENTS = re.compile(r"#[^\n]*")
"""Matches a comment from # to the end of the line."""
TOML_COMMENTS = re.compile(
    r"""
    \"{3} (?: \\. | [^\\] )*? \"{3,5} | '{3} .*? '{3,5}      # texts of several lines
    | " (?: \\. | [^"\\\n] )* " | ' [^'\n]* '               # texts of one line
    | \# [^\n]*
    """,
    re.DOTALL | re.VERBOSE,
)
"""Matches TOML comments and quoted strings, so that a # inside a string is not taken for a comment."""
MARKS = (
    (codecs.BOM_UTF32_LE, "utf-32-le"),  # must be first: it begins with the mark of UTF-16
    (codecs.BOM_UTF32_BE, "utf-32-be"),
    (codecs.BOM_UTF16_LE, "utf-16-le"),
    (codecs.BOM_UTF16_BE, "utf-16-be"),
)
BYTE_ORDER_MARK = "\ufeff"
NOT_UTF8 = re.compile("[\udc80-\udcff]+")
"""Matches the surrogates that ``surrogateescape`` produces for bytes that are not valid UTF-8."""


class EncodingError(ValueError):
    """Raised if a file is not valid text. ``line`` is the line number, and ``reason`` includes the fix."""

    def __init__(self, line: int, reason: str) -> None:
        super().__init__(f"line {line}: {reason}")
        self.line = line
        self.reason = reason


def read_text(path: Path, comments: Pattern[str] | None = None) -> str:
    """The text of a file, with ``\\n`` at the end of each line.

    Args:
        path: the file.
        comments: matches the comments of its format, which begin with #; None if it has no comments.

    Raises:
        OSError: the file can't be read.
        EncodingError: it is not text, or it is in a legacy encoding.
    """
    return decode(path.read_bytes(), comments)


def decode(data: bytes, comments: Pattern[str] | None = None) -> str:
    """Decodes a file's bytes and normalizes its line endings. See ``read_text`` for ``comments`` and errors."""
    encoding = next((name for mark, name in MARKS if data.startswith(mark)), "") or _without_mark(data)
    try:
        text = data.decode(encoding, "surrogateescape" if encoding == "utf-8" else "strict")
    except UnicodeDecodeError as error:
        line = data[: error.start].decode(encoding, "replace").count("\n") + 1
        raise EncodingError(line, f"is damaged {encoding.upper()}: save the file again, as UTF-8") from None
    # Joined files can have byte-order marks in the middle.
    text = text.replace(BYTE_ORDER_MARK, "").replace("\r\n", "\n").replace("\r", "\n")
    if "\0" in text:
        raise EncodingError(_line(text, text.index("\0")), "has zero bytes, so it is not text: save the file as UTF-8")
    if comments is not None and NOT_UTF8.search(text):
        text = comments.sub(
            lambda match: NOT_UTF8.sub("\ufffd", match[0]) if match[0].startswith("#") else match[0], text
        )
    if found := NOT_UTF8.search(text):
        raise EncodingError(
            _line(text, found.start()),
            "is saved in a legacy encoding (Latin-1, Windows-1251, GBK or the like), not in UTF-8: "
            "save the file again, as UTF-8",
        )
    return text


def _without_mark(data: bytes) -> str:
    """Detects whether data without a byte-order mark is UTF-16 or UTF-8.

    In UTF-16, every ASCII character has one zero byte, always in the same position of its byte pair.
    """
    low, high = data[::2].count(0), data[1::2].count(0)
    if len(data) % 2 == 0 and max(low, high) * 8 >= len(data) > 0 and not min(low, high):
        return "utf-16-le" if high else "utf-16-be"
    return "utf-8"


def _line(text: str, place: int) -> int:
    return text.count("\n", 0, place) + 1
