"""Errors that several daemons and commands raise."""

from __future__ import annotations


class StateError(Exception):
    """A state file or directory is unusable. The message explains how to fix it."""


class DatabaseFileError(StateError):
    """The coordinator's database can't be used."""


class LostConnectionError(DatabaseFileError):
    """The database server can't be reached now. The same call may succeed later."""


class LostLeadershipError(DatabaseFileError):
    """Another head leads, so this coordinator may not write to the database. Nothing was written."""
