"""Locates a job's records, and reads them from the database when no coordinator responds.

They are in the cluster's database, in that of a standalone job, or in a copy that ``seamark run --books`` made. The
other commands that read a database do it through this module.
"""

from __future__ import annotations

import os
import time
from collections.abc import Iterator
from contextlib import AbstractContextManager, contextmanager
from pathlib import Path
from typing import NamedTuple

import click

from seamark._base.shortening import listed
from seamark._protocol.keys import Key
from seamark._protocol.messages import ReportRequest
from seamarkd.config.addresses import connectable
from seamarkd.config.directories import job_directory
from seamarkd.config.loading import load
from seamarkd.coordinator.model.jobs.record import JobRecord, over
from seamarkd.coordinator.storage.account_table import page
from seamarkd.coordinator.storage.database_file import is_seamarks
from seamarkd.coordinator.storage.job_copies import clock_of, copy_path
from seamarkd.coordinator.storage.reader import DatabaseReader, open_read_only
from seamarkd.remote.errors import RefusedError
from seamarkd.runtime.postgres import psycopg_or_advice
from seamarkd.standalone_jobs import running_coordinator
from seamarkd.views.accounts import Accounts


class Source(NamedTuple):
    """The location of a job's records: a coordinator's address and its database."""

    file: Path
    address: str = ""
    """The coordinator's address, or an empty string if no coordinator is running."""
    key: Key | None = None
    url: str = ""
    """The URL of the PostgreSQL database, if the records are stored there instead of in ``file``."""
    is_standalone: bool = False
    is_copy: bool = False


class StoredJob(NamedTuple):
    """The record of a job, and the open database with its incidents and shards."""

    record: JobRecord
    database: DatabaseReader
    now: float
    """The current time, on the clock that the records' timestamps use."""


def source_of(job: str, config: Path | None, copies: Path | None = None, *, as_operator: bool = False) -> Source:
    """Where to look for a job: in the directory of ``--books`` if it is given, else in a standalone job or the cluster.

    ``as_operator``: the requests need the operator's key; a node's key is not enough.
    """
    if copies is not None:
        return Source(_copy_in(copies, job), is_copy=True)
    file = job_directory(job) / "manifest.db"
    if file.exists():
        return Source(file, running_coordinator(file.parent), is_standalone=True)
    settings = load(config, os.environ, {})
    key = settings.key("operator") if as_operator else settings.key_for_questions()
    address, url = connectable(settings.coordinator.address), settings.coordinator.database
    return Source(settings.state_directory / "coordinator.db", address, key, url)


@contextmanager
def stored_job(job: str, source: Source) -> Iterator[StoredJob]:
    """Reads a job from the database of a coordinator that does not answer.

    Raises:
        RefusedError: there is no such file, or no such job in it.
        DatabaseFileError: the database can't be read.
    """
    with _open(job, source) as database:
        record = database.job(job)
        if record is None:
            raise RefusedError(f"there is no job {job} in {'coordinator.database' if source.url else source.file}")
        now = clock_of(source.file, record) if source.is_copy else time.monotonic()
        # A standalone job ends with its coordinator, also if its record does not say so.
        yield StoredJob(over(record, now) if source.is_standalone else record, database, now)


def stored_jobs(source: Source) -> list[JobRecord]:
    """Reads all jobs from the database of a coordinator that does not answer. It raises as `stored_job` does."""
    with _open("", source) as database:
        return database.jobs()


def _open(job: str, source: Source) -> AbstractContextManager[DatabaseReader]:
    if source.url:
        psycopg_or_advice()
        from seamarkd.coordinator.storage.postgres.reader import open_postgres

        return open_postgres(source.url)
    if not source.file.exists():
        raise RefusedError(f"there is no job {job}: no coordinator answers, and {source.file} does not exist")
    return open_read_only(source.file, copy=source.is_copy)


def stored_accounts(file: Path, since: float) -> Accounts:
    """Reads job times and fault costs from a database file, starting on the day of the Unix time ``since``."""
    with open_read_only(file) as database:
        return Accounts.from_pages(lambda after: page(ReportRequest(0, since, after), database, time.time()))


def _copy_in(directory: Path, job: str) -> Path:
    """Returns the path of the copy of a job's records in a ``--books`` directory.

    Raises:
        click.UsageError: there is no copy; the message lists the jobs that have one.
    """
    copy = copy_path(directory, job)
    if not copy.exists() or not is_seamarks(copy):
        known = listed(sorted(other.stem for other in _copies(directory))) or "none"
        raise click.UsageError(f"--books {directory} has no records of job {job}; it has records of: {known}")
    return copy


def latest_in(directory: Path) -> str:
    """The job whose records were copied last.

    Raises:
        click.UsageError: the directory has no records.
    """
    found = _copies(directory)
    if not found:
        raise click.UsageError(f"--books {directory} has no records of any job")
    return max(found, key=lambda copy: copy.stat().st_mtime).stem


def _copies(directory: Path) -> list[Path]:
    return [copy for copy in directory.glob("*.db") if is_seamarks(copy)]
