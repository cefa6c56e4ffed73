"""Errors that several daemons and commands raise."""

from __future__ import annotations

from pathlib import Path


class StateError(Exception):
    """A state file or directory is unusable. The message explains how to fix it."""


class NoRoomError(StateError):
    """The directory ``path`` can't be created, because its disk is full."""

    def __init__(self, message: str, path: Path) -> None:
        super().__init__(message)
        self.path = path


class DatabaseFileError(StateError):
    """The coordinator's database can't be used."""


class LostConnectionError(DatabaseFileError):
    """The database server can't be reached now. The same call may succeed later."""


class LostLeadershipError(DatabaseFileError):
    """Another head leads, so this coordinator may not write to the database. Nothing was written."""
