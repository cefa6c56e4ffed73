"""``seamark report``: what the ranks did with their time, and what faults cost."""

from __future__ import annotations

import os
from datetime import datetime
from pathlib import Path

import click
from rich.console import Console

from seamarkd.cli.options import config_option
from seamarkd.cli.show.report_output import as_csv, as_json, as_tables
from seamarkd.cli.show.report_source import accounts_of
from seamarkd.config.loading import load
from seamarkd.remote.errors import RefusedError
from seamarkd.views.accounts import By, beginning
from seamarkd.views.text import date_and_time, printable_json


class SinceParam(click.ParamType[datetime]):
    """A time before now, such as ``7d``, or a date."""

    name = "TIME"

    def convert(self, value: object, param: click.Parameter | None, ctx: click.Context | None) -> datetime:
        """The time; raises click.BadParameter for anything else."""
        if isinstance(value, datetime):
            return value
        try:
            return beginning(str(value), datetime.now())
        except (ValueError, OverflowError):
            self.fail(f"{value!r}: write 12h, 7d or 4w, or a date such as 2026-03-01", param, ctx)


@click.command()
@click.option("--since", type=SinceParam(), default="7d", show_default=True, help="12h, 7d, 4w, or a date.")
@click.option("--by", type=click.Choice(["host", "job", "user", "cause"]), help="Add up the faults by this.")
@click.option("--json", "json_output", is_flag=True, help="Print all records as JSON.")
@click.option("--csv", "csv_output", is_flag=True, help="Print the faults, or the sums of --by, as CSV.")
@config_option
def report(since: datetime, by: By | None, json_output: bool, csv_output: bool, config: Path | None) -> int:
    """Shows what the ranks of all jobs did with their time, and what each fault cost.

    Records are kept for a year, by day: the report begins with the midnight before --since. If no suite runs on this
    host, it is about the standalone jobs here.

    \b
    Examples:
      seamark report
      seamark report --by host               which host fails most often?
      seamark report --since 4w --by job
      seamark report --since 2026-03-01 --csv > faults.csv
    """
    if json_output and csv_output:
        raise click.UsageError("choose one of --json and --csv")
    try:
        accounts = accounts_of(load(config, os.environ, {}), max(0.0, since.timestamp()))
    except RefusedError as error:
        raise click.UsageError(str(error)) from None
    if json_output:
        click.echo(printable_json(as_json(accounts, by)))
    elif csv_output:
        click.echo(as_csv(accounts, by), nl=False)
    elif not accounts.times and not accounts.faults:
        click.echo(
            f"no job has run since {date_and_time(accounts.since)}: seamark run starts one, and --since 4w looks "
            "further back"
        )
    else:
        Console().print(as_tables(accounts, by))
    return 0
