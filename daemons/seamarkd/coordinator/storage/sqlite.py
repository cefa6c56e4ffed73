"""The coordinator's SQLite database, which survives a restart of the coordinator and a power loss.

It uses a write-ahead log with synchronous=FULL, and one connection that keeps the file locked. Each ``commit`` is one
transaction: when it has returned, its data survive SIGKILL and a power loss.
"""

from __future__ import annotations

import logging
import os
import shlex
import sqlite3
from collections.abc import Iterable, Mapping
from concurrent.futures import Executor
from contextlib import suppress
from pathlib import Path
from types import TracebackType
from typing import Self

import msgspec
import psutil

from seamarkd.common.json_records import to_json
from seamarkd.coordinator.model.effects import DeleteJob, Persist
from seamarkd.coordinator.model.job import JobRecord
from seamarkd.coordinator.model.node_states import NodeRecord
from seamarkd.coordinator.shards.ledger import ShardState
from seamarkd.coordinator.shards.records import REPLACE_SHARD, SavedDataset, ShardChanges, shard_values
from seamarkd.coordinator.storage import backups, environment_cleanup
from seamarkd.coordinator.storage.account_table import write_accounts
from seamarkd.coordinator.storage.backup_schedule import FileUpkeep
from seamarkd.coordinator.storage.database_file import FileKind, file_kind, foreign_logs
from seamarkd.coordinator.storage.head_restore import epoch_of_restore
from seamarkd.coordinator.storage.job_copies import adopt, extract
from seamarkd.coordinator.storage.node_table import clear_nodes, read_nodes, write_nodes
from seamarkd.coordinator.storage.reader import DatabaseReader
from seamarkd.coordinator.storage.schema import CLEAN_END, SCHEMA_VERSION, migrate
from seamarkd.errors import DatabaseFileError
from seamarkd.runtime.daemon_epoch import last_epoch, next_epoch

log = logging.getLogger(__name__)

FREE_BYTES = 4 << 20
"""With less free space on the disk, no new job is accepted, because running jobs still have to write."""
BALLAST_BYTES = 1 << 20
"""Size of a file beside the database. It is deleted when the disk is full, so that running jobs can end."""
NETWORKED = frozenset({"nfs", "nfs4", "lustre", "cifs", "smb3", "smbfs", "9p", "glusterfs", "ceph", "beegfs", "gpfs"})
"""File systems whose locks and write-ahead log SQLite can't rely on (sqlite.org/wal.html)."""
DAMAGED = frozenset({sqlite3.SQLITE_CORRUPT, sqlite3.SQLITE_NOTADB})
ELSEWHERE = "move it away, or give Seamark another directory (paths.state, or XDG_STATE_HOME)"
_PUT_SHARD = f"INSERT INTO shards VALUES (?, ?, ?, ?, ?, ?, ?, ?, ?) {REPLACE_SHARD}"


class Database(DatabaseReader):
    """The open database. ``epoch`` rises with each opening.

    Args:
        path: the database file; its directory must exist.
        standalone: the database of a standalone job. If the file is missing, a new one is made in any case. It keeps
            no nodes: the only one ends with the job, and the next run may be on another host.

    Raises:
        DatabaseFileError: the file is no database, is damaged, belongs to another program or a newer release, or is
            locked by another daemon; or it is missing although it existed before.
    """

    _connection: sqlite3.Connection

    def __init__(self, path: Path, *, standalone: bool = False) -> None:
        self.path = path
        self._ballast = path.with_suffix(".ballast")
        self._backed_up = 0
        self._keeps_nodes = not standalone
        self._refuse_networked()
        if trouble(path.parent):
            # The start also has to write.
            self._delete_ballast()
        try:
            self._check_file(standalone)
            self._open()
        except sqlite3.DatabaseError as error:
            if not (_is_damage(error) and self._restore_backup(f"is damaged ({error})")):
                raise self._unusable(error) from error
            try:
                self._open()
            except sqlite3.DatabaseError as again:
                raise self._unusable(again) from again

    def _check_file(self, standalone: bool) -> None:
        """Makes sure that a database can be opened or made here. A backup replaces a missing one."""
        try:
            found, foreign_files = file_kind(self.path), backups.foreign_files(self.path)
            started_before = last_epoch(self._epoch_file) > 0
        except OSError as error:
            raise DatabaseFileError(f"{self.path}: {error.strerror}: look at the directory's permissions") from error
        if found is FileKind.SEAMARK:
            for file in foreign_files:
                log.warning("%s is no copy of the database: it stays as it is, and copies get other names", file)
        elif found is FileKind.FOREIGN_DATABASE:
            raise DatabaseFileError(f"{self.path} is another program's database: {ELSEWHERE}")
        elif found is FileKind.RESET:
            self.path.unlink()
        elif found is FileKind.UNKNOWN:
            # With a backup beside it, it was Seamark's. Opening it tells whether a daemon has locked it.
            if backups.newest_intact(self.path) is None:
                raise DatabaseFileError(self._no_backup("is not a usable database"))
        elif not self._restore_backup(f"is {found.name.lower()}"):
            if started_before and not standalone:
                raise DatabaseFileError(self._no_backup(f"is {found.name.lower()}, and was not at the last start"))
            if foreign_files := [*foreign_files, *foreign_logs(self.path)]:
                raise DatabaseFileError(
                    f"{foreign_files[0]} is in the way of a new database, and not Seamark's: {ELSEWHERE}"
                )

    def _no_backup(self, why: str) -> str:
        cure = ELSEWHERE
        if self._epoch_file.exists():
            # The file was Seamark's.
            place = shlex.quote(str(self.path))
            first = "move it away and " if self.path.exists() else ""
            cure = f"put an intact one there; or, to start without its jobs, {first}echo empty > {place}"
        return f"{self.path} {why}, and there is no intact copy of it: {cure}"

    @property
    def _epoch_file(self) -> Path:
        return self.path.with_suffix(".epoch")

    def _unusable(self, error: sqlite3.DatabaseError) -> DatabaseFileError:
        if not _is_damage(error):
            return DatabaseFileError(f"{self.path}: {error}: {self._hint(error)}")
        return DatabaseFileError(self._no_backup(f"is not a usable database ({error})"))

    def _restore_backup(self, why: str) -> bool:
        try:
            done = backups.restore(self.path, why)
        except OSError as error:
            raise DatabaseFileError(f"{self.path} {why}, and no copy could replace it: {error}") from error
        if done:
            log.error("%s", done)
        return bool(done)

    def _refuse_networked(self) -> None:
        mounts = {Path(one.mountpoint): one.fstype for one in psutil.disk_partitions(all=True)}
        place = self.path.parent.resolve()
        kind = next((mounts[one] for one in (place, *place.parents) if one in mounts), "")
        if kind in NETWORKED:
            raise DatabaseFileError(
                f"{self.path} is on {kind}, where a database can be damaged: put the state directory on a local disk"
            )

    def _open(self) -> None:
        # The shell uses the connection from one worker thread at a time.
        super().__init__(sqlite3.connect(self.path, isolation_level=None, check_same_thread=False))
        try:
            self._set_up()
        except BaseException:
            self._connection.close()
            raise

    def _set_up(self) -> None:
        run = self._connection.execute
        run("PRAGMA locking_mode = EXCLUSIVE")
        run("PRAGMA journal_mode = WAL")
        run("PRAGMA synchronous = FULL")
        run("PRAGMA secure_delete = ON")
        (verdict,) = run("PRAGMA quick_check").fetchone()
        if verdict != "ok":
            damage = sqlite3.DatabaseError(str(verdict))
            damage.sqlite_errorcode = sqlite3.SQLITE_CORRUPT
            raise damage
        found = migrate(self._connection)
        if found > SCHEMA_VERSION:
            raise DatabaseFileError(
                f"{self.path} has schema version {found}, this Seamark writes {SCHEMA_VERSION}: "
                "start the Seamark that wrote it"
            )
        if environment_cleanup.used_by_first_release(self._connection):
            clear_nodes(self._connection)
        clean = environment_cleanup.clean(self._connection, self.path)
        self.epoch = self._begin_epoch(clean=clean)
        backup_paths = backups.backup_paths(self.path)
        self._environments = environment_cleanup.Environments(self._connection, self.each_job(), backup_paths)

    def _begin_epoch(self, *, clean: bool) -> int:
        run = self._connection.execute
        (last,) = run("SELECT coalesce(max(epoch), 0) FROM starts").fetchone()
        # A file beside the database also has the epoch: a restored backup has an older one, and ids depend on it.
        epoch = next_epoch(self._epoch_file, above=int(last))
        run("BEGIN IMMEDIATE")
        run("DELETE FROM starts")
        run("INSERT INTO starts VALUES (?)", (epoch,))
        if clean:
            run(f"PRAGMA application_id = {epoch}")
        run("COMMIT")
        return epoch

    def commit(self, batch: Iterable[Persist | DeleteJob], records: Iterable[ShardChanges] = ()) -> None:
        """Writes these changes in one transaction.

        Raises:
            DatabaseFileError: nothing was written.
        """
        batch = list(batch)
        try:
            self._connection.execute("BEGIN IMMEDIATE")
            try:
                for item in batch:
                    if isinstance(item, DeleteJob):
                        self._delete_job(item.job)
                    else:
                        self._put_job(item)
                for record in records:
                    self._put_shards(record)
            except BaseException:
                # After an error such as a full disk, SQLite may have rolled back already.
                if self._connection.in_transaction:
                    self._connection.execute("ROLLBACK")
                raise
            self._connection.execute("COMMIT")
        except sqlite3.Error as error:
            self._delete_ballast()
            raise DatabaseFileError(f"{self.path}: {error}: {self._hint(error)}") from error
        for item in batch:
            if isinstance(item, DeleteJob):
                self._environments.written(item.job, None)
            else:
                self._environments.written(
                    item.record.spec.name, environment_cleanup.without_old_environment(item.record)
                )
        self._environments.truncate_log()

    def nodes(self) -> dict[str, NodeRecord]:
        """What the last coordinator knew of its nodes."""
        return read_nodes(self._connection) if self._keeps_nodes else {}

    def save_nodes(self, records: Mapping[str, NodeRecord | None]) -> None:
        """Writes these records of nodes in one transaction; None deletes one.

        Raises:
            DatabaseFileError: nothing was written.
        """
        if not self._keeps_nodes:
            return
        try:
            write_nodes(self._connection, records)
        except sqlite3.Error as error:
            raise DatabaseFileError(f"{self.path}: {error}: {self._hint(error)}") from error

    def save_accounts(self, records: Mapping[str, bytes | None], unix: float, *, tidy: bool = True) -> None:
        """Writes these accounts in one transaction; None deletes one. They alone are no reason for another backup.

        Raises:
            DatabaseFileError: nothing was written.
        """
        before = self._connection.total_changes
        try:
            write_accounts(self._connection, records, unix, tidy=tidy)
        except sqlite3.Error as error:
            raise DatabaseFileError(f"{self.path}: {error}: {self._hint(error)}") from error
        self._backed_up += self._connection.total_changes - before

    def _hint(self, error: sqlite3.Error) -> str:
        # SQLite reports a file system that became read-only as an I/O error.
        hints = {
            sqlite3.SQLITE_BUSY: "another coordinator is using it",
            sqlite3.SQLITE_READONLY: "make it and its directory writable",
            sqlite3.SQLITE_CANTOPEN: "look at the directory's permissions",
            sqlite3.SQLITE_FULL: "the disk is full, free some space",
        }
        known = hints.get(getattr(error, "sqlite_errorcode", 0) & 0xFF)
        return known or trouble(self.path.parent) or "check the disk"

    def _delete_ballast(self) -> None:
        """Frees disk space for the next attempt."""
        # Nothing can be deleted on a read-only file system.
        with suppress(OSError):
            if self._ballast.stat().st_size == BALLAST_BYTES and not self._ballast.read_bytes().strip(b"\0"):
                self._ballast.unlink()

    def _delete_job(self, job: str) -> None:
        self._connection.execute("DELETE FROM jobs WHERE name = ?", (job,))
        self._delete_previous_run(job, ())

    def _delete_previous_run(self, job: str, kept: tuple[SavedDataset, ...]) -> None:
        """Deletes all data of a job's previous run, except these data sets, which the next run resumes."""
        run, many = self._connection.execute, self._connection.executemany
        numbers, names = {one.number for one in kept}, {one.spec.name for one in kept}
        for (number,) in run("SELECT number FROM datasets WHERE job = ?", (job,)).fetchall():
            if number not in numbers:
                self._delete_dataset(number)
        remaining = {one.number for one in self.decisions(job) if one.dataset in names} if kept else set()
        for (number,) in run("SELECT number FROM decisions WHERE job = ?", (job,)).fetchall():
            if number not in remaining:
                run("DELETE FROM decisions WHERE number = ?", (number,))
        for table in ("incidents", "replies"):
            run(f"DELETE FROM {table} WHERE job = ?", (job,))
        for one in kept:
            # The leases of the previous run have ended, so these rows may replace any other.
            rows = [shard_values(one.number, row) for row in one.rows if row.state != ShardState.DONE]
            many("INSERT OR REPLACE INTO shards VALUES (?, ?, ?, ?, ?, ?, ?, ?, ?)", rows)

    def _delete_dataset(self, dataset: int) -> None:
        self._connection.execute("DELETE FROM shards WHERE dataset = ?", (dataset,))
        self._connection.execute("DELETE FROM datasets WHERE number = ?", (dataset,))

    def _put_job(self, item: Persist) -> None:
        name = item.record.spec.name
        if item.fresh:
            self._delete_previous_run(name, item.kept)
        record = to_json(environment_cleanup.without_old_environment(item.record))
        self._connection.execute("INSERT OR REPLACE INTO jobs VALUES (?, ?)", (name, record))
        self._connection.executemany(
            "INSERT OR REPLACE INTO incidents VALUES (?, ?, ?)",
            [(name, one.number, to_json(one)) for one in item.incidents],
        )

    def _put_shards(self, record: ShardChanges) -> None:
        many = self._connection.executemany
        for dataset in record.dropped:
            self._delete_dataset(dataset)
        many(
            "INSERT OR REPLACE INTO datasets VALUES (?, ?, ?)",
            [(number, record.job, to_json(spec)) for number, spec in record.datasets.items()],
        )
        before = self._connection.total_changes
        many(_PUT_SHARD, [shard_values(dataset, row) for (dataset, _), row in record.rows.items()])
        if self._connection.total_changes - before != len(record.rows):
            raise DatabaseFileError(
                f"{self.path}: job {record.job}: the database has a newer state of a shard than this daemon"
            )
        kept = [reply for reply in record.answers.values() if reply is not None]
        many(
            "INSERT OR REPLACE INTO replies VALUES (?, ?, ?, ?)",
            [(record.job, one.consumer, one.request, _pack(one.answer)) for one in kept],
        )
        gone = [(record.job, consumer) for consumer, reply in record.answers.items() if reply is None]
        many("DELETE FROM replies WHERE job = ? AND consumer = ?", gone)
        many(
            "INSERT OR REPLACE INTO decisions VALUES (?, ?, ?)",
            [(number, record.job, to_json(one)) for number, one in record.decisions.items()],
        )

    def extract(self, job: str) -> tuple[Path, JobRecord] | None:
        """Writes the data of a job into a database of its own. None if the job wants no copies.

        Raises:
            DatabaseFileError, sqlite3.Error, OSError: it failed.
        """
        record = self.job(job)
        if record is None or not record.books:
            return None
        target = self.temporary(f"{job}.extract")
        extract(self._connection, record, target)
        return target, record

    def adopt(self, copy: Path, record: JobRecord, ahead: float) -> None:
        """Replaces the data of a job by those of a copy; see ``job_copies.adopt``.

        Raises:
            sqlite3.Error: nothing was changed.
        """
        adopt(self._connection, copy, record, ahead)

    def back_up(self) -> None:
        """Makes a backup, unless nothing was written since the last one.

        Older backups with the environment of an ended job are replaced too.

        Raises:
            DatabaseFileError: no backup was made. The older ones did not change.
        """
        changes = self._connection.total_changes
        if changes == self._backed_up:
            return
        size, disk = self.path.stat().st_size, os.statvfs(self.path.parent)
        if disk.f_bavail * disk.f_frsize < size + 2 * FREE_BYTES:
            raise DatabaseFileError(
                f"no copy of {self.path} was made: the disk has no room for another {size >> 20} MiB"
            )
        try:
            backups.make_backup(self._connection, self.path, replace_older=self.outdated)
        except (sqlite3.Error, OSError) as error:
            raise DatabaseFileError(f"no copy of {self.path} could be made: {error}") from error
        self._backed_up = changes
        self._environments.in_copies = False

    def back_up_at_end(self) -> None:
        """Makes the last backup before the coordinator ends. It says so in the backup (``CLEAN_END``).

        Raises:
            DatabaseFileError: no backup was made. The older ones did not change.
        """
        try:
            self._connection.execute("INSERT OR IGNORE INTO starts VALUES (?)", (CLEAN_END,))
        except sqlite3.Error as error:
            raise DatabaseFileError(f"{self.path}: {error}: {self._hint(error)}") from error
        self.back_up()

    def temporary(self, name: str) -> Path:
        """The path of a file beside the database, for the caller to write and remove."""
        return self.path.with_name(f"{self.path.name}.{name}")

    def upkeep(self, disk: Executor, copies: str) -> FileUpkeep:
        """Regular backups, and copies of them in a directory; see ``Store.upkeep``."""
        return FileUpkeep(self, disk, copies)

    @property
    def was_restored(self) -> bool:
        """Whether this database was once a copy of another coordinator's."""
        return epoch_of_restore(self.path) is not None

    @property
    def first_since_restore(self) -> bool:
        """Whether this is the first start with that copy."""
        restored = epoch_of_restore(self.path)
        return restored is not None and self.epoch == restored + 1

    @property
    def newest_backup(self) -> Path:
        """The path of the last backup, which may not exist yet."""
        return backups.backup_paths(self.path)[0]

    @property
    def outdated(self) -> bool:
        """Whether a backup has the environment of an ended job."""
        return self._environments.in_copies

    def close(self) -> None:
        """Closes the database and unlocks it."""
        if self.outdated:
            try:
                self.back_up()
            except DatabaseFileError as error:
                log.warning("%s", error)
                self._environments.in_copies = False  # the next opening finds out again
        super().close()

    def trouble(self) -> str:
        """Why the next commit will probably fail, and what the user can do; empty if nothing is wrong."""
        found = trouble(self.path.parent)
        if not found:
            self._make_ballast()
        return found

    def _make_ballast(self) -> None:
        with suppress(OSError), self._ballast.open("xb") as file:
            try:
                os.posix_fallocate(file.fileno(), 0, BALLAST_BYTES)
            except OSError:
                self._ballast.unlink()

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self.close()


def trouble(directory: Path) -> str:
    """Why no new job should write to this directory, and what the user can do; empty if nothing is wrong."""
    disk = os.statvfs(directory)
    if disk.f_flag & os.ST_RDONLY:
        return f"the file system of {directory} is read-only: look at the kernel's log, and make it writable"
    free = disk.f_bavail * disk.f_frsize
    if free >= FREE_BYTES:
        return ""
    return (
        f"the disk of {directory} has {free >> 10} KiB left, and {FREE_BYTES >> 20} MiB are kept free for "
        "the jobs that run: free some space"
    )


_pack = msgspec.msgpack.Encoder().encode


def _is_damage(error: sqlite3.DatabaseError) -> bool:
    code = getattr(error, "sqlite_errorcode", 0)
    return (code & 0xFF) in DAMAGED or code == sqlite3.SQLITE_IOERR_SHORT_READ
