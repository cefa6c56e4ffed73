"""Opens the coordinator's records for a command if no coordinator answers."""

from __future__ import annotations

from contextlib import AbstractContextManager
from pathlib import Path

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
