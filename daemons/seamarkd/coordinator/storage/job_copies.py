"""Copies of one job's data in a file of its own, from which another host can resume the job (``seamark run --books``).

SQLite can't rely on networked file systems, so the coordinator's database stays on a local disk. A copy is a complete
database with one job, without the job's environment. It is made locally, and gets its name on the storage only when it
is complete there. Each run lists the runs that it continues. So if two runs write to one place, the older one can stop.
"""

from __future__ import annotations

import os
import sqlite3
import tempfile
import time
from contextlib import closing, suppress
from pathlib import Path

from msgspec.structs import replace

from seamark._base.files import PRIVATE, fsync, write
from seamarkd.common.json_records import to_json
from seamarkd.coordinator.model.jobs.record import JobRecord, without_environment
from seamarkd.coordinator.storage import backups
from seamarkd.coordinator.storage.changes import Change, Put, Sql, delete_run
from seamarkd.coordinator.storage.database_file import is_seamarks
from seamarkd.coordinator.storage.migrations.tables import migrate
from seamarkd.coordinator.storage.reader import Connection, open_read_only
from seamarkd.errors import DatabaseFileError

RUNS_KEPT = 1_000
"""Maximum number of previous runs listed in a job's record."""
JOB_TABLES = ("incidents", "decisions", "datasets")
"""The tables of a copy that have a column ``job``."""


def copy_path(directory: str | Path, job: str) -> Path:
    """The path of a job's copy."""
    return Path(directory) / f"{job}.db"


def previous_runs(*runs: JobRecord | None) -> list[str]:
    """The submission ids of these runs and the runs before them, the latest last."""
    names = [name for run in runs if run is not None for name in (*run.previous_runs, run.submission) if name]
    return list(dict.fromkeys(names))[-RUNS_KEPT:]


def is_newer(copy: JobRecord, own: JobRecord | None) -> bool:
    """Whether a copy is of a later run than this coordinator's own record."""
    return own is None or (copy.submission != own.submission and copy.submission not in own.previous_runs)


def may_replace(own: JobRecord, there: JobRecord | None) -> bool:
    """Whether this run may replace a copy: the copy is not of a later run."""
    return there is None or there.submission == own.submission or there.submission in own.previous_runs


def new_copy(copy: Path, record: JobRecord) -> None:
    """Makes a database that has only the record of a job, without its environment. An incomplete file is removed."""
    backups.remove_unfinished(copy)
    with closing(sqlite3.connect(copy, isolation_level=None)) as connection:
        connection.execute("PRAGMA synchronous = OFF")  # ``store`` makes the copy durable
        migrate(connection)
        stored = to_json(replace(record, spec=without_environment(record.spec), copied_at=time.monotonic()))
        connection.execute("INSERT INTO jobs VALUES (?, ?)", (record.spec.name, stored))


def adoption_changes(database: Connection, copy: Path, record: JobRecord, ahead: float, shards: str) -> list[Change]:
    """The changes that replace the coordinator's data of a job by those of a copy.

    Args:
        database: the connection to the coordinator's database, which is only read.
        copy, record, ahead: see ``Store.adopt``.
        shards: the table in which the database will find the copy's shards. They may be too many for the memory.
    """
    job = record.spec.name
    with open_read_only(copy, copy=True) as reader:
        decisions = [replace(decision, at=max(0.0, decision.at + ahead)) for decision in reader.decisions(job)]
        datasets = dict(reader.datasets(job))
    # Numbers begin at random, but a data set of another job may still have the same one.
    taken = {number for (number,) in database.execute("SELECT number FROM datasets WHERE job <> ?", (job,))}
    shift = 0 if taken.isdisjoint(datasets) else max(taken) - min(datasets) + 1
    columns = "shard, state, lease_id, consumer, member, node, digest, account"
    return [
        *delete_run(job),
        Put("jobs", [(job, to_json(record))]),
        Put("datasets", [(number + shift, job, to_json(spec)) for number, spec in datasets.items()]),
        Sql(f"INSERT INTO shards SELECT dataset + ?, {columns} FROM {shards}", (shift,)),
        Put("decisions", [(decision.number, job, to_json(decision)) for decision in decisions], replace=False),
    ]


def check(directory: str, job: str) -> None:
    """Makes sure that copies of this job can be written to the directory.

    Raises:
        DatabaseFileError: they can't; the message says why and what to do.
    """
    if os.sep in job:
        raise DatabaseFileError(f"--name {job}: the name of a job with --books has no slash")
    if not os.path.isdir(directory):
        # Don't make the directory: if the storage is not mounted, the job would begin again with nothing done.
        raise DatabaseFileError(f"--books {directory}: there is no such directory: make it, or mount its storage")
    try:
        with tempfile.TemporaryFile(dir=directory):
            pass
    except OSError as error:
        raise DatabaseFileError(f"--books {directory}: nothing can be written there: {error.strerror}") from error


def record_in(copy: Path, job: str) -> JobRecord | None:
    """The record of the job in a copy; None if there is no copy.

    Raises:
        DatabaseFileError: the file is no copy, or can't be read.
    """
    if not os.path.lexists(copy):
        return None
    if not is_seamarks(copy):
        raise DatabaseFileError(f"{copy} is not Seamark's: move it away, or give this job another --name or --books")
    with open_read_only(copy, copy=True) as reader:
        found = reader.job(job)
    if found is None:
        raise DatabaseFileError(f"{copy} has no job {job}: move it away")
    return found


def clock_of(copy: Path, record: JobRecord) -> float:
    """The present monotonic clock of the host that wrote the copy, computed from the file's time."""
    return record.copied_at + max(0.0, time.time() - copy.stat().st_mtime)


def store(local: Path, directory: str, record: JobRecord) -> bool:
    """Writes a copy to the storage. It gets its name only when it is complete and durable.

    Returns:
        False if a later run has its copy there. That copy stays.

    Raises:
        DatabaseFileError, OSError: it failed. The copy that was there did not change.
    """
    target = copy_path(directory, record.spec.name)
    if not may_replace(record, record_in(target, record.spec.name)):
        return False
    # Only the owner may read the copy, because it has the script's arguments and lines of its log.
    write(target, local, mode=PRIVATE, sync="content", unfinished=_unfinished(target, record.submission))
    with suppress(OSError):  # some networked file systems can't sync a directory
        fsync(target.parent)
    return True


def remove_incomplete(directory: str, record: JobRecord) -> None:
    """Removes the files of previous runs that were killed while they wrote a copy."""
    target = copy_path(directory, record.spec.name)
    for run in record.previous_runs:
        with suppress(OSError):
            _unfinished(target, run).unlink(missing_ok=True)


def _unfinished(copy: Path, submission: str) -> Path:
    return copy.with_name(f"{copy.name}.{submission}.new")
