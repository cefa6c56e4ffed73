"""Errors that end a command."""

from __future__ import annotations

from seamarkd.exit_codes import FAILED, UNREACHABLE


class CommandError(Exception):
    """An error that ends a command, with a message for the user and an exit code."""

    code = FAILED

    def __init__(self, text: str, code: int | None = None) -> None:
        super().__init__(text)
        self.code = self.code if code is None else code


class UnreachableError(CommandError):
    """A daemon does not answer."""

    code = UNREACHABLE


class RefusedError(Exception):
    """Raised when a daemon refuses a request. The message is the daemon's reason."""
