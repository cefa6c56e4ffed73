"""Makes this host the head from a copy of another coordinator's database (``head_copies.py``).

The copy may be older than the last start or end of a job. So each job that had not ended is marked, and the coordinator
asks the nodes about it before it does anything (``handlers/inventory.py``). The lighthouse and the coordinator get
epochs above those of the old head, because agents ignore a daemon with a lower epoch than they know.
"""

from __future__ import annotations

import shutil
import sqlite3
import time
from collections.abc import Iterable
from contextlib import closing, suppress
from pathlib import Path

from msgspec import Struct
from msgspec.structs import replace

from seamark._base.files import fsync
from seamark._base.shell import shell_word
from seamarkd.common.jobs import ENDED
from seamarkd.common.json_records import from_json, to_json
from seamarkd.coordinator.model.jobs.record import JobRecord
from seamarkd.coordinator.storage.backups import FILE_SUFFIXES, backup_paths, remove_unfinished
from seamarkd.coordinator.storage.database_file import FileKind, file_kind, foreign_logs
from seamarkd.coordinator.storage.head_copies import NAME_FILE, PREVIOUS, forget_name
from seamarkd.coordinator.storage.job_copies import clock_of, copy_path, record_in
from seamarkd.coordinator.storage.migrations.tables import migrate
from seamarkd.coordinator.storage.reader import DatabaseReader, open_read_only
from seamarkd.coordinator.storage.schema import CLEAN_END, refuse_newer, version_of
from seamarkd.coordinator.storage.sqlite_changes import adopt
from seamarkd.errors import DatabaseFileError
from seamarkd.runtime.daemon_epoch import epoch_of_new_head, last_epoch, next_epoch

DATABASE = "coordinator.db"
RESTORED = ".restored"
"""Suffix of the file with the epoch of the restore. It tells the coordinator to ask the nodes which jobs they run."""


class Restored(Struct, frozen=True):
    """A summary of a restored database: the number of jobs, and which of them had not ended.

    ``old_shards``: why newer records of shards (``--books``) could not be used, a line for each job.
    """

    jobs: int
    living: list[str]
    old_shards: list[str]


def restore(copy: Path, state: Path) -> Restored:
    """Puts a copy in place as the database of this host's coordinator, which must not run.

    Args:
        copy: the file.
        state: this host's state directory.

    Raises:
        DatabaseFileError: the copy can't be used, or this host has jobs already. Nothing was changed.
        OSError: a file can't be read or written.
    """
    _check_kind(copy)
    path = state / DATABASE
    _refuse_other_jobs(path)
    epoch_of_restore(path)  # refuses another program's file
    fresh = path.with_name(f"{DATABASE}.new")
    remove_unfinished(fresh)
    _remove(fresh)
    try:
        restored, epoch = prepare_copy(copy, fresh)
        fsync(fresh)
        # The old head may still have its copies under the same name.
        forget_name(path.with_suffix(NAME_FILE))
        # The epochs rise first, so that an interruption never leaves a database with epochs that are too low.
        for daemon in ("lighthouse.epoch", "coordinator.epoch"):
            epoch = next_epoch(state / daemon, above=epoch_of_new_head(max(epoch, last_epoch(state / daemon))))
        path.with_suffix(RESTORED).write_text(f"{epoch}\n")
        _remove(path, *backup_paths(path))
        fresh.rename(path)
        fsync(state)
    finally:
        with suppress(OSError):
            _remove(fresh)
    return restored


def prepare_copy(copy: Path, fresh: Path) -> tuple[Restored, int]:
    """Copies a database to ``fresh``, and marks the jobs there that the nodes have to confirm.

    Returns:
        A summary of the copy's jobs, and the epoch of its coordinator.

    Raises:
        DatabaseFileError: the copy can't be used.
        OSError: a file can't be read or written.
    """
    _check_kind(copy)
    for suffix in ("", "-wal"):
        source = copy.with_name(copy.name + suffix)
        if source.exists():
            # Its owner alone may read it: the environments of jobs may have secrets.
            (target := fresh.with_name(fresh.name + suffix)).touch(0o600)
            shutil.copyfile(source, target)
    return _prepare(fresh, copy)


def epoch_of_restore(database: Path) -> int | None:
    """The epoch before the first start after a restore; None if the database never was a copy."""
    path = database.with_suffix(RESTORED)
    return last_epoch(path) if path.exists() else None


def _check_kind(copy: Path) -> None:
    if copy.is_dir():
        raise DatabaseFileError(f"{copy} is a directory: name the file in it that ends with .newest.db")
    found = file_kind(copy)
    if found is FileKind.MISSING:
        raise DatabaseFileError(f"{copy}: there is no such file")
    if found is not FileKind.SEAMARK:
        raise DatabaseFileError(
            f"{copy} is not a copy of a coordinator's database: name one from the directory coordinator.copies"
        )


def _refuse_other_jobs(path: Path) -> None:
    """Makes sure that no database or backup with jobs is here, and no other program's file."""
    old = shell_word(str(path.parent / "old"))
    where = f"move it away (mkdir -p {old} && mv {shell_word(str(path))}* {old}) and repeat this command"
    for log in foreign_logs(path):
        raise DatabaseFileError(f"{log} is in the way, and is not Seamark's: {where}")
    for here in (path, *backup_paths(path)):
        kind = file_kind(here)
        if kind in (FileKind.MISSING, FileKind.EMPTY, FileKind.RESET):
            continue
        if kind is not FileKind.SEAMARK:
            raise DatabaseFileError(f"{here} is in the way, and is not a Seamark database: {where}")
        try:
            with open_read_only(here, copy=here != path) as reader:
                jobs = reader.jobs()
        except DatabaseFileError as error:
            if getattr(error.__cause__, "sqlite_errorcode", 0) & 0xFF == sqlite3.SQLITE_BUSY:
                raise DatabaseFileError(f"a coordinator uses {here}: this host is the head already") from error
            raise DatabaseFileError(f"{here} is in the way, and can't be read ({error}): {where}") from error
        if jobs:
            names = ", ".join(job.spec.name for job in jobs[:3])
            raise DatabaseFileError(
                f"{here} has jobs already ({names}{', ...' if len(jobs) > 3 else ''}). To keep them, run "
                f"seamark up. To use the copy instead, {where}"
            )


def _prepare(fresh: Path, copy: Path) -> tuple[Restored, int]:
    """Validates a database copy and marks its jobs as unconfirmed. Returns a summary and its coordinator's epoch."""
    damaged = f"{copy} is damaged: use the other copy beside it"
    try:
        with closing(sqlite3.connect(fresh, isolation_level=None)) as connection:
            run = connection.execute
            if run("PRAGMA integrity_check").fetchone() != ("ok",):
                raise DatabaseFileError(damaged)
            refuse_newer(copy, version_of(connection))
            migrate(connection)
            jobs = DatabaseReader(connection).jobs()
            if any(job.copied_at >= 0 for job in jobs):
                raise DatabaseFileError(
                    f"{copy} has the records of one job (--books), not of a coordinator: seamark run --books uses it"
                )
            epochs = [int(epoch) for (epoch,) in run("SELECT epoch FROM starts")]
            living = [job for job in jobs if job.state not in ENDED]
            # The older copy may show a clean end too, but the newer one proves that the coordinator ran again.
            ended = CLEAN_END in epochs and not copy.name.endswith(PREVIOUS)
            unconfirmed = list(_unconfirmed(jobs, ended=ended))
            run("BEGIN")
            connection.executemany("UPDATE jobs SET record = ? WHERE name = ?", unconfirmed)
            run("COMMIT")
            old_shards = [why for job in living if (why := _adopt_newer_shards(connection, job, fresh))]
            run("PRAGMA journal_mode = DELETE")
    except sqlite3.Error as error:
        raise DatabaseFileError(f"{damaged} ({error})") from error
    return Restored(len(jobs), [job.spec.name for job in living], old_shards), max(epochs, default=0)


def _unconfirmed(jobs: Iterable[JobRecord], *, ended: bool) -> Iterable[tuple[bytes, str]]:
    """The records of jobs that may have ended or, under the same name, started again since the copy was made.

    ``ended``: the coordinator had ended when the copy was made, so a job that was waiting still is.
    """
    for job in jobs:
        if not (ended and job.state == "PENDING"):
            yield to_json(replace(job, unconfirmed=True)), job.spec.name


def _adopt_newer_shards(connection: sqlite3.Connection, record: JobRecord, database: Path) -> str:
    """Takes the records of a job's shards from the directory of ``--books``, where they are newer than in the copy.

    Returns:
        Why that failed; empty if it did not, or if there are none.
    """
    name = record.spec.name
    if not record.books:
        return ""
    local = database.with_name(f"{database.name}.books")
    try:
        job_copy = copy_path(record.books, name)
        there = record_in(job_copy, name)
        if there is None or there.submission != record.submission:
            return ""
        remove_unfinished(local)
        shutil.copyfile(job_copy, local)
        row = connection.execute("SELECT record FROM jobs WHERE name = ?", (name,)).fetchone()
        ahead = time.monotonic() - clock_of(job_copy, there)
        adopt(connection, local, from_json(row[0], JobRecord), ahead)
    except (DatabaseFileError, OSError, sqlite3.Error) as error:
        return f"{name}: the newer records of its shards can't be used: {error}"
    finally:
        _remove(local)
    return ""


def _remove(*databases: Path) -> None:
    """Removes these databases with their logs, because SQLite would take a log for that of the next database."""
    for path in databases:
        for suffix in FILE_SUFFIXES:
            path.with_name(path.name + suffix).unlink(missing_ok=True)
