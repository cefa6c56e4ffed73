"""Files that ``seamark up`` writes for later: the settings of a host, and its systemd unit.

The first line has a checksum of the others. A file without it, or with changes by somebody else, is never replaced or
removed.
"""

from __future__ import annotations

import hashlib
import os
from pathlib import Path

from seamark._base import files
from seamark._base.passwords import without_passwords

MARK = "# Written by seamark up, which replaces this file unless somebody changes it. Checksum: "

FOREIGN = "stays as it is, because Seamark did not write it, or somebody has changed it"
"""The message, printed after a path, that explains why Seamark left the file unchanged."""


def marked(text: str) -> str:
    """Returns ``text`` preceded by a header line that contains its checksum."""
    return f"{MARK}{hashlib.blake2b(text.encode(), digest_size=8).hexdigest()}\n{text}"


def is_unchanged(path: Path) -> bool:
    """Whether Seamark wrote this file, and it has not been changed since."""
    try:
        content = path.read_text("utf-8")
    except (OSError, UnicodeDecodeError):
        return False
    return content == marked(content.partition("\n")[2])


def write(path: Path, text: str) -> bool:
    """Writes ``text`` with a checksum header. Returns False instead if a user-written or edited file exists.

    Raises:
        OSError: the file can't be written.
    """
    if os.path.lexists(path) and not is_unchanged(path):
        return False
    path.parent.mkdir(parents=True, exist_ok=True)
    mode = 0o644 if without_passwords(text) == text else files.PRIVATE
    files.write(path, marked(text).encode(), mode=mode, sync="content")
    return True


def remove(path: Path) -> bool:
    """Deletes a file that Seamark wrote. Returns False instead if it is missing, edited or not written by Seamark."""
    if not is_unchanged(path):
        return False
    path.unlink()
    return True
