"""Stores the web UI's login token in a file that only the cluster's owner can read."""

from __future__ import annotations

import secrets
from contextlib import suppress
from pathlib import Path

from seamark._base.files import PRIVATE, write
from seamark._base.shell import shell_word
from seamarkd.errors import StateError

NAME = "web.token"
SHORTEST = 20
"""Minimum token length in characters. It is checked because an administrator may write a custom token."""


def read_token(state: Path) -> str:
    """Returns the login token stored in the directory ``state``, generating it on first use.

    Raises:
        StateError: the file can't be used.
    """
    path = state / NAME
    try:
        if not path.exists():
            _make(path)
        if path.stat().st_mode & 0o077:
            raise StateError(f"{path}: is open to others: chmod 600 {shell_word(path)}")
        token = path.read_text().strip()
    except (OSError, UnicodeDecodeError) as error:
        raise StateError(f"{path}: can't be used: {error}") from None
    if len(token) < SHORTEST:
        raise StateError(f"{path}: the token needs {SHORTEST} characters or more: remove the file to get a new one")
    return token


def _make(path: Path) -> None:
    """Generates and writes a new token. If two processes race, the first write wins."""
    with suppress(FileExistsError):
        write(path, f"{secrets.token_urlsafe(32)}\n".encode(), mode=PRIVATE, sync="content", replace=False)
