"""``seamark report``: what the ranks did with their time, and what faults cost.

The accounts come from the cluster, or from this host's records if no cluster runs.
"""

from __future__ import annotations

import os
from datetime import datetime
from pathlib import Path

import click
from rich.console import Console

from seamark._protocol.messages import Report, ReportRequest
from seamarkd.cli import job_history
from seamarkd.cli.job_history import PastJob
from seamarkd.cli.options import config_option, jobs_option
from seamarkd.cli.records import stored_accounts
from seamarkd.cli.show.report_output import as_csv, as_json, as_tables
from seamarkd.config.addresses import connectable, on_loopback
from seamarkd.config.directories import standalone_directory
from seamarkd.config.loading import load
from seamarkd.config.settings import Settings
from seamarkd.errors import StateError
from seamarkd.remote.addresses import accepts_connections
from seamarkd.remote.client import ANSWER_TIMEOUT, DaemonClient
from seamarkd.remote.errors import CommandError, RefusedError
from seamarkd.runtime.echo import echo
from seamarkd.standalone_jobs import running_coordinator
from seamarkd.views.accounts import Accounts, By, beginning
from seamarkd.views.text import date_and_time, printable_json


class SinceParam(click.ParamType[datetime]):
    """A click parameter type for ``--since``: a duration before now, such as ``7d``, or a date."""

    name = "TIME"

    def convert(self, value: object, param: click.Parameter | None, ctx: click.Context | None) -> datetime:
        """Parses a duration or date into a datetime. Raises click.BadParameter if it is invalid."""
        if isinstance(value, datetime):
            return value
        try:
            return beginning(str(value), datetime.now())
        except (ValueError, OverflowError):
            self.fail(f"{value!r}: write 12h, 7d or 4w, or a date such as 2026-03-01", param, ctx)


@click.command()
@click.option("--since", type=SinceParam(), default="7d", show_default=True, help="12h, 7d, 4w, or a date.")
@click.option("--by", type=click.Choice(["host", "job", "user", "cause"]), help="Group the failures by this field.")
@click.option("--json", "json_output", is_flag=True, help="Print all records as JSON.")
@click.option("--csv", "csv_output", is_flag=True, help="Print the failures, or the sums of --by, as CSV.")
@jobs_option
@config_option
def report(
    since: datetime, by: By | None, json_output: bool, csv_output: bool, checkpoint_dir: str | None, config: Path | None
) -> int:
    """Shows what the ranks of all jobs did with their time, and what each failure cost.

    Records are kept for a year, by day: the report begins with the midnight before --since. If no cluster runs on this
    host, the report covers this host's standalone jobs.

    \b
    Examples:
      seamark report
      seamark report --by host               which host fails most often?
      seamark report --since 4w --by job
      seamark report --since 2026-03-01 --csv > failures.csv
      seamark report --checkpoint-dir s3://bucket/run      its jobs and preemptions, from any machine
    """
    if json_output and csv_output:
        raise click.UsageError("choose one of --json and --csv")
    try:
        if checkpoint_dir:
            accounts = Accounts(max(0.0, since.timestamp()), f"the jobs of {checkpoint_dir}")
        else:
            accounts = accounts_of(load(config, os.environ, {}), max(0.0, since.timestamp()))
    except RefusedError as error:
        raise click.UsageError(str(error)) from None
    job_history.add_accounts(
        accounts, job_history.of_directory(checkpoint_dir) if checkpoint_dir else _same_runs(accounts)
    )
    if json_output:
        click.echo(printable_json(as_json(accounts, by)))  # noqa: TID251
    elif csv_output:
        click.echo(as_csv(accounts, by), nl=False)  # noqa: TID251
    elif not accounts.times and not accounts.faults:
        echo(
            f"no job has run since {date_and_time(accounts.since)}: seamark run starts one, and --since 4w looks "
            "further back"
        )
    else:
        Console().print(as_tables(accounts, by))
    return 0


def _same_runs(accounts: Accounts) -> list[PastJob]:
    """All jobs of the runs that have a job in these accounts."""
    jobs, known = job_history.of_this_host(), {each.run for each in accounts.times}
    runs = {job.run for job in jobs if job.id in known}
    return [job for job in jobs if job.run in runs]


def accounts_of(settings: Settings, since: float) -> Accounts:
    """Returns the cluster's job times and fault costs.

    If the cluster is local and not running, they are read from its database and from the standalone jobs.

    Raises:
        UnreachableError, RefusedError: the coordinator does not answer, or refuses.
    """
    address = connectable(settings.coordinator.address)
    if accepts_connections(address) or not on_loopback(address) or settings.coordinator.database:
        with DaemonClient(address, settings.key_for_questions()) as coordinator:
            return from_coordinator(coordinator, since)
    return from_this_host(settings.state_directory, since)


def from_this_host(state: Path, since: float) -> Accounts:
    """Collects the records of a stopped local cluster and of standalone jobs. Warns about unreadable records."""
    found = Accounts(since, "no cluster runs on this host: its records, and those of standalone jobs")
    for file in (state / "coordinator.db", *sorted(standalone_directory().glob("*/manifest.db"))):
        try:
            running = running_coordinator(file.parent)
            if running:
                with DaemonClient(running) as coordinator:
                    found.add(from_coordinator(coordinator, since))
            elif file.exists():
                found.add(stored_accounts(file, since))
        except (StateError, CommandError, RefusedError, OSError) as error:
            why = str(error).removeprefix(f"{file}: ")
            echo(f"seamark: the report omits {file}: {why}", err=True)
    return found


def from_coordinator(coordinator: DaemonClient, since: float) -> Accounts:
    """Fetches all pages of job times and fault costs from the coordinator."""
    return Accounts.from_pages(
        lambda after: coordinator.ask(lambda number: ReportRequest(number, since, after), Report, ANSWER_TIMEOUT)
    )
