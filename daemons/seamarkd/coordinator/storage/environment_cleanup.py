"""Deletes the environments of ended jobs from the database, because they may have secrets.

The record of an ended job is written without its environment. SQLite leaves deleted text in free pages, which
``secure_delete`` overwrites, and in its log, which is truncated. Older releases did neither, so a file that they have
written to is rewritten when it is opened. ``application_id`` tells whether this is needed: it is the epoch of the last
start that did the cleanup, and older releases don't change it.
"""

from __future__ import annotations

import logging
import sqlite3
from collections.abc import Iterable
from contextlib import closing
from pathlib import Path

from msgspec import DecodeError
from msgspec.structs import replace

from seamarkd.common.jobs import ENDED
from seamarkd.common.json_records import from_json, to_json
from seamarkd.coordinator.model.jobs.record import JobRecord, without_environment
from seamarkd.coordinator.storage.database_file import connect_immutable

log = logging.getLogger(__name__)


def without_old_environment(record: JobRecord) -> JobRecord:
    """Returns the record without its environment if the job has ended. Other jobs need theirs to restart."""
    return replace(record, spec=without_environment(record.spec)) if record.state in ENDED else record


def used_by_first_release(connection: sqlite3.Connection) -> bool:
    """Whether release 0.1.0 was the last to use the database. Also true if the last cleanup was not finished."""
    last, cleaned = _last_starts(connection)
    return cleaned != last


def _last_starts(connection: sqlite3.Connection) -> tuple[int, int]:
    """The epoch of the last start, and of the last one that did the cleanup."""
    (last,) = connection.execute("SELECT coalesce(max(epoch), 0) FROM starts").fetchone()
    (cleaned,) = connection.execute("PRAGMA application_id").fetchone()
    return int(last), int(cleaned)


def clean(connection: sqlite3.Connection, path: Path) -> bool:
    """Deletes the environments of ended jobs when the database is opened.

    Args:
        connection: the only one to the database, with ``secure_delete`` and outside of a transaction.
        path: of the database, for the log.

    Returns:
        False if something may be left, for example because the disk is full. The next opening tries again.
    """
    last, cleaned = _last_starts(connection)
    if cleaned == last:
        return last == 0 or _truncate_log(connection)
    try:
        records = [from_json(data, JobRecord) for (data,) in connection.execute("SELECT record FROM jobs").fetchall()]
        ended = [job for job in records if job.state in ENDED and job.spec.env]
        shorter = [(to_json(without_old_environment(job)), job.spec.name) for job in ended]
        connection.executemany("UPDATE jobs SET record = ? WHERE name = ?", shorter)
        connection.execute("VACUUM")
    except sqlite3.Error as error:
        log.warning("%s may still have environments of jobs that have ended: %s", path, error)
        return False
    return _truncate_log(connection)


def _truncate_log(connection: sqlite3.Connection) -> bool:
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
            self._in_log = self.in_copies = True

    def truncate_log(self) -> None:
        """Truncates the write-ahead log, which may hold ended jobs' environment variables. Retried after a failure."""
        self._in_log = self._in_log and not _truncate_log(self._connection)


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
