"""``seamark cancel``: ends a job of the suite."""

from __future__ import annotations

from pathlib import Path

import click

from seamark.protocol.messages import JobStatus, StopJob
from seamarkd.cli.options import config_option
from seamarkd.remote.client import ask_coordinator


@click.command()
@click.argument("job")
@click.option("--reason", default="by seamark cancel", show_default=True, help="Shown as the job's result.")
@config_option
def cancel(job: str, reason: str, config: Path | None) -> int:
    """Ends JOB. Its workers get SIGTERM, and SIGKILL a moment later. seamark status lists the jobs.

    \b
    Examples:
      seamark cancel train-3f2a
      seamark run --attach train-3f2a     follow the job; Ctrl-C there ends it, too
    """
    status = ask_coordinator(config, lambda number: StopJob(number, job, reason), JobStatus)
    click.echo(f"job {job}: {status.state.lower()}")
    return 0
