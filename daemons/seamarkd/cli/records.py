"""Opens the coordinator's records for a command if no coordinator answers: its database, or a copy of ``--books``."""

from __future__ import annotations

from contextlib import AbstractContextManager
from pathlib import Path

import click

from seamark.shortening import listed
from seamarkd.coordinator.storage.database_file import is_seamarks
from seamarkd.coordinator.storage.job_copies import copy_path
from seamarkd.coordinator.storage.reader import DatabaseReader, open_read_only
from seamarkd.remote.errors import RefusedError
from seamarkd.runtime.postgres import psycopg_or_advice


def offline_records(
    job: str, file: Path, url: str = "", *, copy: bool = False
) -> AbstractContextManager[DatabaseReader]:
    """The records in a PostgreSQL database, or without a ``url`` in a file.

    Args:
        job: the job that the user asks for.
        file: the SQLite file.
        url: ``coordinator.database``.
        copy: as for ``open_read_only``.

    Raises:
        RefusedError: there is no such file.
        DatabaseFileError: the database can't be read.
    """
    if url:
        psycopg_or_advice()
        from seamarkd.coordinator.storage.postgres.reader import open_postgres

        return open_postgres(url)
    if not file.exists():
        raise RefusedError(f"there is no job {job}: no coordinator answers, and {file} does not exist")
    return open_read_only(file, copy=copy)


def copy_in(directory: Path, job: str) -> Path:
    """The copy of a job's records.

    Raises:
        click.UsageError: there is none; the message lists the jobs that have one.
    """
    copy = copy_path(directory, job)
    if not copy.exists() or not is_seamarks(copy):
        known = listed(sorted(one.stem for one in _copies(directory))) or "none"
        raise click.UsageError(f"--books {directory} has no records of job {job}; it has records of: {known}")
    return copy


def latest_in(directory: Path) -> str:
    """The job whose records were copied last.

    Raises:
        click.UsageError: there are none.
    """
    found = _copies(directory)
    if not found:
        raise click.UsageError(f"--books {directory} has no records of any job")
    return max(found, key=lambda one: one.stat().st_mtime).stem


def _copies(directory: Path) -> list[Path]:
    return [one for one in directory.glob("*.db") if is_seamarks(one)]
