"""Prints the lines of Seamark's commands. The output of a script does not pass through here."""

import logging

import click

from seamark._base.printable import printable


def echo(*lines: str, err: bool = False) -> None:
    """Prints each argument as one line with its control characters escaped, to stderr if ``err``."""
    click.echo("\n".join(map(printable, lines)), err=err)  # noqa: TID251


class WarningFormatter(logging.Formatter):
    """Applies the same rule to the warnings of the daemons that run inside a command."""

    def formatMessage(self, record: logging.LogRecord) -> str:  # noqa: N802
        return printable(record.message)
