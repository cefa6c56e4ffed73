"""Reads TOML files that users write. For a mistake, the message says the line and how to correct it."""

from __future__ import annotations

import re
import tomllib
from pathlib import Path
from typing import Any

from seamark._base.text_files import TOML_COMMENTS, read_text

LINE = re.compile(r"at line (\d+)")
HINTS = (
    (r".*[\u2018-\u201f\u00ab\u00bb]", 'use straight quotes (") around a string, not typographic quotes'),
    (r".*([^\S \t]|[\u200b-\u200f\u2060])", "it has a character that only looks like a space: type the line again"),
    (r"[^=#]*=\s*(?!(true|false)\b)(?i:true|false|yes|no|on|off)\b", "write true or false, in lowercase"),
    (r"[^=#]*=\s*(?!true\b|false\b)[^\s\"'\[{#\d+-]", 'put strings in quotes, as in level = "info"'),
    (r"[^=#]*=\s*(#|$)", 'a value is missing; an empty string is ""'),
    (r"\s*```", "delete the lines that begin with ```"),
    (r"\s*[\w.-]+\s*:", "write = between a key and its value, not a colon"),
)
"""Patterns of common mistakes, and how to correct them; the first match is used."""


def read_toml(path: Path) -> dict[str, Any]:
    """The contents of a TOML file.

    Raises:
        OSError: the file can't be read.
        ValueError: it is not text, or not TOML; the message has the line.
    """
    text = read_text(path, TOML_COMMENTS)
    try:
        return tomllib.loads(text)
    except tomllib.TOMLDecodeError as error:
        raise ValueError(f"is not TOML: {error}{_hint(text, str(error))}") from None


def _hint(text: str, error: str) -> str:
    if place := LINE.search(error):
        line = text.split("\n")[int(place[1]) - 1]
        return next((f": {hint}" for pattern, hint in HINTS if re.match(pattern, line)), "")
    # The parser reached the end of the file: a quote or bracket is still open.
    rest = TOML_COMMENTS.sub(lambda match: "\n" * match[0].count("\n"), text)
    quote = re.search("[\"']", rest)
    return f": a quote in line {rest.count(chr(10), 0, quote.start()) + 1} is not closed" if quote else ""
