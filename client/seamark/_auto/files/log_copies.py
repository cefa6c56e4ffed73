"""Takes back the rotations of a log whose older parts are ``NAME.1``, ``NAME.2`` and so on, the newest first."""

from __future__ import annotations

import glob
import os

from seamark._auto.files.aside import fill_from


def log_of(path: str) -> str:
    """Returns the log of which ``path`` would be a numbered copy, or an empty string."""
    log, _, number = path.rpartition(".")
    return log if number.isdecimal() else ""


def copies_of(log: str) -> dict[int, str]:
    """Returns the numbered copies of a log by their numbers, in ascending order."""
    found = (path for path in glob.glob(f"{glob.escape(log)}.*") if log_of(path) == log)
    return dict(sorted((int(path.removeprefix(f"{log}.")), path) for path in found))


def rotate_back(log: str, copies: dict[int, str]) -> None:
    """Moves the first of the ``copies`` into the empty ``log``, which may be open, and renumbers the others."""
    first, *others = copies
    fill_from(log, copies[first])
    os.unlink(copies[first])
    for number in others:
        os.rename(copies[number], f"{log}.{number - first}")
