"""Two pages of help for a large command: ``--help`` fits on a screen, and ``--help-all`` has everything in groups."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

import click

_SHOWS_ALL = "seamarkd.help_all"


class TwoHelpPages(click.Command):
    """A click command whose ``--help`` prints a summary, and whose ``--help-all`` prints the docstring and all options.

    Args:
        summary: the text of ``--help`` below the usage line. It is printed as it is.
        groups: by title, the names of the options in each group. Options in no group come last.
    """

    def __init__(self, *args: Any, summary: str, groups: Mapping[str, Sequence[str]], **kwargs: Any) -> None:
        super().__init__(*args, **kwargs)
        self.summary = summary
        self.groups = groups
        help_all = click.Option(
            ["--help-all"],
            is_flag=True,
            is_eager=True,
            expose_value=False,
            callback=_print_all,
            help="Show this whole page and exit.",
        )
        self.params.append(help_all)

    def get_help_option(self, ctx: click.Context) -> click.Option | None:
        if option := super().get_help_option(ctx):
            option.help = "Show a summary and exit."
        return option

    def format_help(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        if ctx.meta.get(_SHOWS_ALL):
            super().format_help(ctx, formatter)
        else:
            self.format_usage(ctx, formatter)
            formatter.write(self.summary)

    def format_options(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        rows = self.help_rows(ctx)
        for title, names in self.groups.items():
            with formatter.section(title):
                formatter.write_dl([rows.pop(name) for name in names])
        with formatter.section("Other options"):
            formatter.write_dl(list(rows.values()))

    def help_rows(self, ctx: click.Context) -> dict[str, tuple[str, str]]:
        """Returns the two columns of each visible option, by the name under which ``groups`` lists it."""
        options = [param for param in self.get_params(ctx) if isinstance(param, click.Option)]
        return {option.opts[-1]: row for option in options if (row := option.get_help_record(ctx))}


def _print_all(ctx: click.Context, _: click.Parameter, value: bool) -> None:
    if value and not ctx.resilient_parsing:
        ctx.meta[_SHOWS_ALL] = True
        click.echo(ctx.get_help())  # noqa: TID251
        ctx.exit()
