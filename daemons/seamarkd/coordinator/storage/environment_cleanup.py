"""Deletes the environments of ended jobs from the database, because they may have secrets.

The record of an ended job is written without its environment. SQLite leaves deleted text in free pages, which
``secure_delete`` overwrites, and in its log, which is truncated.
"""

from __future__ import annotations

import sqlite3
from collections.abc import Iterable
from contextlib import closing
from pathlib import Path

from msgspec import DecodeError
from msgspec.structs import replace

from seamarkd.common.jobs import ENDED
from seamarkd.common.json_records import from_json
from seamarkd.coordinator.model.jobs.record import JobRecord, without_environment
from seamarkd.coordinator.storage.database_file import connect_immutable


def without_old_environment(record: JobRecord) -> JobRecord:
    """Returns the record without its environment if the job has ended. Other jobs need theirs to restart."""
    return replace(record, spec=without_environment(record.spec)) if record.state in ENDED else record


def truncate_log(connection: sqlite3.Connection) -> bool:
    """Empties the write-ahead log. Returns whether that has worked."""
    try:
        (busy, _, _) = connection.execute("PRAGMA wal_checkpoint(TRUNCATE)").fetchone()
    except sqlite3.Error:
        return False
    return not busy


class Environments:
    """Knows which environments an open database has, and whether its log or its backups (``copies``) have old ones."""

    def __init__(self, connection: sqlite3.Connection, records: Iterable[JobRecord], copies: Iterable[Path]) -> None:
        self._connection = connection
        self._submissions = {job.spec.name: job.submission for job in records if job.spec.env}
        """By job, the submission ids of the environments in the database."""
        self._in_log = False
        self.in_copies = any(has_old_environment(copy, self._submissions) for copy in copies)
        """A backup has the environment of an ended job."""

    def written(self, name: str, record: JobRecord | None) -> None:
        """Notes that a job's record was written to the database, or deleted if ``record`` is None."""
        if record is not None and record.spec.env:
            self._submissions[name] = record.submission
        elif self._submissions.pop(name, None) is not None:
            self._in_log = True
            self.in_copies = True

    def truncate_log(self) -> None:
        """Truncates the write-ahead log, which may hold ended jobs' environment variables. Retried after a failure."""
        self._in_log = self._in_log and not truncate_log(self._connection)


def has_old_environment(copy: Path, submissions: dict[str, str]) -> bool:
    """Whether a backup has an environment that the database does not have any more.

    Args:
        copy: the path of the backup, which may not exist.
        submissions: by job, the submission ids of the environments in the database.
    """
    if not copy.exists():
        return False
    try:
        found = environments_in(copy)
    except (sqlite3.Error, DecodeError):
        # A damaged file may have any text.
        return True
    return any(submissions.get(name) != submission for name, submission in found.items())


def environments_in(copy: Path) -> dict[str, str]:
    """By job, the submission ids of the environments in a backup.

    Raises:
        sqlite3.Error, msgspec.DecodeError: the backup is damaged.
    """
    with closing(connect_immutable(copy)) as connection:
        records = [from_json(data, JobRecord) for (data,) in connection.execute("SELECT record FROM jobs")]
    return {job.spec.name: job.submission for job in records if job.spec.env}
