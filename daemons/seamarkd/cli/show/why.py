"""``seamark why``: what failed in a job, how long each restart took, and how its shards were retried.

The records come from the job's coordinator, or from the database that it left.
"""

from __future__ import annotations

import os
import time
from pathlib import Path

import click
import msgspec
from msgspec import Struct

from seamark.protocol.keys import Key
from seamark.protocol.messages import (
    Decisions,
    DecisionsRequest,
    FollowJob,
    Incident,
    Incidents,
    IncidentsRequest,
    JobStatus,
    ShardDecision,
)
from seamark.shortening import listed
from seamarkd.cli.options import books_option, config_option
from seamarkd.cli.records import copy_in, latest_in, offline_records
from seamarkd.cli.show.perfetto import write_trace
from seamarkd.cli.show.why_target import Target
from seamarkd.common.jobs import ENDED
from seamarkd.common.json_records import with_all_fields
from seamarkd.common.timeline import on_one_clock
from seamarkd.config.addresses import connectable
from seamarkd.config.directories import job_directory, standalone_directory
from seamarkd.config.loading import load
from seamarkd.coordinator.model.job import JobRecord, over
from seamarkd.coordinator.storage.job_copies import clock_of
from seamarkd.coordinator.storage.reader import DatabaseReader, open_read_only
from seamarkd.remote.client import DaemonClient
from seamarkd.remote.errors import RefusedError, UnreachableError
from seamarkd.standalone_jobs import running_coordinator
from seamarkd.views.text import printable_json

ASK_TIMEOUT = 2.0


class History(Struct):
    summary: str
    incidents: list[Incident]
    decisions: list[ShardDecision]
    now: float
    """The present time by the clock of the decisions."""
    dates: dict[int, float] = {}
    """By the number of the incident: its Unix time, if that is known."""


class TargetParam(click.ParamType[Target]):
    """``JOB``, ``JOB/RANK``, ``JOB/DATASET`` or ``JOB/DATASET/SHARD``."""

    name = "JOB[/RANK | /DATASET[/SHARD]]"

    def convert(self, value: object, param: click.Parameter | None, ctx: click.Context | None) -> Target:
        """The target; raises click.BadParameter for anything else."""
        if isinstance(value, Target):
            return value
        job, *rest = str(value).split("/")
        match rest:
            case []:
                return Target(job)
            case [rank] if rank.isdecimal():
                return Target(job, rank=int(rank))
            case [dataset]:
                return Target(job, dataset=dataset)
            case [dataset, shard] if shard.isdecimal():
                return Target(job, dataset=dataset, shard=int(shard))
            case _:
                pass
        return self.fail(f"{value!r}: write JOB, JOB/RANK, JOB/DATASET or JOB/DATASET/SHARD", param, ctx)


@click.command()
@click.argument("target", required=False, type=TargetParam())
@click.option("--incident", "number", type=click.IntRange(min=1), help="Only this incident, with each rank's times.")
@click.option("--json", "as_json", is_flag=True, help="Print the records as JSON.")
@click.option(
    "--perfetto",
    "trace",
    metavar="FILE",
    type=click.Path(path_type=Path, dir_okay=False),
    help="Write the incidents to this file, for ui.perfetto.dev.",
)
@books_option
@config_option
def why(
    target: Target | None,
    number: int | None,
    as_json: bool,
    trace: Path | None,
    books: Path | None,
    config: Path | None,
) -> int:
    """Shows what failed in a job, and how long each restart took.

    It also shows how failed shards were retried. The job may still be running. Without an argument, it is the
    standalone job that was started last.

    \b
    Examples:
      seamark why
      seamark why train_bytes-3f2a --incident 2
      seamark why train --perfetto t.json   a track for each rank, for ui.perfetto.dev
      seamark why infer-41c7/3              only rank 3
      seamark why infer-41c7/inputs/12      only shard 12 of data set inputs
    """
    home = standalone_directory()
    if target is None:
        job = latest_in(books) if books is not None else _latest_job(home)
        if not job:
            raise click.UsageError(
                f"which JOB? There is no standalone job in {home}; seamark status lists the jobs of the suite"
            )
        target = Target(job)
    try:
        history = _history(target, config) if books is None else _from_copy(copy_in(books, target.job), target)
    except RefusedError as error:
        known = listed(sorted(path.name for path in home.glob("*") if path.is_dir())) or "none"
        raise click.UsageError(f"{error}; standalone jobs in {home}: {known}") from None
    _select(history, target, number)
    if trace is not None:
        write_trace(trace, target.job, history.incidents)
        click.echo(f"{trace}: open it at https://ui.perfetto.dev", err=True)
    if as_json:
        records = {"incidents": history.incidents, "decisions": history.decisions}
        click.echo(printable_json(msgspec.json.format(msgspec.json.encode(with_all_fields(records))).decode()))
        return 0
    # Importing it takes a seventh of the time of this command, and --json does without.
    from rich.console import Console

    from seamarkd.cli.show.why_output import show_decisions, show_incidents

    console = Console()
    if not target.dataset:
        incidents = [on_one_clock(incident) for incident in history.incidents]
        show_incidents(console, target.job, history.summary, incidents, every_rank=number is not None)
    show_decisions(console, target, history.decisions, history.now)
    return 0


def incidents_of(job: str, config: Path | None) -> list[Incident]:
    """The incidents of a standalone job or a job of the suite; raises RefusedError if there is no such job."""
    return _history(Target(job), config).incidents


def history_of(job: str, config: Path | None) -> History:
    """The same with their dates."""
    return _history(Target(job), config)


def _history(target: Target, config: Path | None) -> History:
    database = job_directory(target.job) / "manifest.db"
    standalone = database.exists()
    key, url = None, ""
    if standalone:
        address = running_coordinator(database.parent)
    else:
        settings = load(config, os.environ, {})
        address, key = connectable(settings.coordinator.address), settings.key_for_questions()
        database, url = settings.state_directory / "coordinator.db", settings.coordinator.database
    answer = _ask(address, target, key) if address else None
    if answer is not None:
        return answer
    with offline_records(target.job, database, url) as books:
        record, now = _record(books, target.job, "coordinator.database" if url else database), time.monotonic()
        return _from_books(books, over(record, now) if standalone else record, target, now)


def _select(history: History, target: Target, number: int | None) -> None:
    """Removes the records that the user did not ask for."""
    if number is not None:
        history.incidents = [incident for incident in history.incidents if incident.number == number]
        history.decisions = []
        if not history.incidents:
            raise click.UsageError(f"job {target.job} has no incident {number}")
    if target.dataset:
        history.incidents = []
    if target.rank is not None:
        member = f"{target.job}/{target.rank}"
        history.incidents = [
            incident
            for incident in history.incidents
            if any(failure.member == member for failure in (*incident.failures, *incident.consequences))
        ]
        history.decisions = [one for one in history.decisions if one.member == member]


def _ask(address: str, target: Target, key: Key | None) -> History | None:
    """The history from the coordinator; None if it does not answer."""
    job = target.job
    try:
        with DaemonClient(address, key) as coordinator:
            status = coordinator.ask(lambda n: FollowJob(n, job), JobStatus, ASK_TIMEOUT)
            answer = coordinator.ask(lambda n: IncidentsRequest(n, job), Incidents, ASK_TIMEOUT)
            about = coordinator.ask(
                lambda n: DecisionsRequest(n, job, target.dataset, target.shard), Decisions, ASK_TIMEOUT
            )
    except UnreachableError:
        return None
    summary = f"{status.state.lower()}: {status.sentence}"
    return History(summary, answer.incidents, about.decisions, about.now, dates_of(answer))


def dates_of(answer: Incidents) -> dict[int, float]:
    """The Unix times of incidents by their numbers, as far as the coordinator knows them."""
    return {one.number: at for one, at in zip(answer.incidents, answer.dates, strict=False) if at >= 0}


def _from_copy(copy: Path, target: Target) -> History:
    """The history from a copy of a job's records; the job itself may run on another host."""
    with open_read_only(copy, copy=True) as books:
        record = _record(books, target.job, copy)
        now = clock_of(copy, record)
        history = _from_books(books, record, target, now)
        if record.state not in ENDED:
            history.summary += f" when its records were copied, {now - record.copied_at:.0f} s ago"
        return history


def _record(books: DatabaseReader, job: str, database: Path | str) -> JobRecord:
    record = books.job(job)
    if record is None:
        raise RefusedError(f"there is no job {job} in {database}")
    return record


def _from_books(books: DatabaseReader, record: JobRecord, target: Target, now: float) -> History:
    decisions = [
        one
        for one in books.decisions(target.job)
        if target.dataset in ("", one.dataset) and target.shard in (-1, one.shard)
    ]
    summary = f"{record.state.lower()}: {record.result}" if record.result else record.state.lower()
    return History(summary, books.incidents(target.job), decisions, now, record.incident_dates)


def _latest_job(home: Path) -> str:
    """The standalone job that was started last; empty if there is none."""
    databases = sorted(home.glob("*/manifest.db"), key=lambda path: path.stat().st_mtime)
    return databases[-1].parent.name if databases else ""
