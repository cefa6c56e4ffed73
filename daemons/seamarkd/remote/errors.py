"""Errors that end a command."""

from __future__ import annotations

from seamarkd.exit_codes import FAILED, UNREACHABLE


class CommandError(Exception):
    """The sentence for the user, and the command's exit code."""

    code = FAILED

    def __init__(self, text: str, code: int | None = None) -> None:
        super().__init__(text)
        self.code = self.code if code is None else code


class UnreachableError(CommandError):
    """A daemon does not answer."""

    code = UNREACHABLE


class RefusedError(Exception):
    """A daemon refused a request; the sentence is its reason."""
