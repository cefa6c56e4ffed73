"""Error files: ``torch.distributed.elastic.multiprocessing.errors.record`` writes the exception of a script to one.

The variable TORCHELASTIC_ERROR_FILE names the file, and each process of a rank has its own.
"""

from __future__ import annotations

import json
from contextlib import suppress
from pathlib import Path

from seamark._base.passwords import without_passwords

MOST_BYTES = 1 << 20
MOST_CHARACTERS = 500


def make_room(path: Path) -> Path:
    """Makes the directory of an error file; returns the file. Without the directory, torch only logs the exception."""
    with suppress(OSError):
        path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
    return path


def take_error(path: Path) -> str:
    """The exception in an error file, on one line and without passwords; empty if there is none. Removes the file."""
    try:
        with path.open("rb") as file:
            text = file.read(MOST_BYTES)
        path.unlink()
    except OSError:
        return ""
    return message_of(text)


def message_of(text: bytes) -> str:
    """Extracts the message from an error file. Returns "" for other formats, which custom handlers may write."""
    try:
        found = json.loads(text)["message"]
        message = found["message"] if isinstance(found, dict) else found
    except (ValueError, KeyError, TypeError, RecursionError):
        return ""
    return " ".join(without_passwords(str(message)).split())[:MOST_CHARACTERS]
