"""The coordinator's SQLite database, which survives a restart of the coordinator and a power loss.

It uses a write-ahead log with synchronous=FULL, and one connection that keeps the file locked. Each ``commit`` is one
transaction: when it has returned, its data survive SIGKILL and a power loss.
"""

from __future__ import annotations

import logging
import os
import sqlite3
from collections.abc import Iterable, Mapping, Sequence
from concurrent.futures import Executor
from contextlib import suppress
from pathlib import Path
from types import TracebackType
from typing import Self

import psutil

from seamark._base.shell import shell_word
from seamarkd.coordinator.model.effects import DeleteJob, Persist
from seamarkd.coordinator.model.jobs.record import JobRecord
from seamarkd.coordinator.model.nodes.node_states import NodeRecord
from seamarkd.coordinator.shards.records import ShardChanges
from seamarkd.coordinator.storage import backups, environment_cleanup, sqlite_changes
from seamarkd.coordinator.storage.backup_schedule import BackupSchedule
from seamarkd.coordinator.storage.changes import Change
from seamarkd.coordinator.storage.database_file import FileKind, file_kind, foreign_logs
from seamarkd.coordinator.storage.environment_cleanup import without_old_environment
from seamarkd.coordinator.storage.head_restore import epoch_of_restore
from seamarkd.coordinator.storage.migrations.tables import migrate
from seamarkd.coordinator.storage.schema import CLEAN_END, refuse_newer, version_of
from seamarkd.coordinator.storage.store import Store
from seamarkd.errors import DatabaseFileError
from seamarkd.runtime.daemon_epoch import last_epoch, next_epoch

log = logging.getLogger(__name__)

FREE_BYTES = 4 << 20
"""Minimum free disk space for accepting new jobs. The rest is reserved for the writes of running jobs."""
BALLAST_BYTES = 1 << 20
"""Size of a file beside the database. It is deleted when the disk is full, so that running jobs can end."""
NETWORKED = frozenset({"nfs", "nfs4", "lustre", "cifs", "smb3", "smbfs", "9p", "glusterfs", "ceph", "beegfs", "gpfs"})
"""File systems whose locks and write-ahead log SQLite can't rely on (sqlite.org/wal.html)."""
DAMAGED = frozenset({sqlite3.SQLITE_CORRUPT, sqlite3.SQLITE_NOTADB})
ELSEWHERE = "move it away, or give Seamark another directory (paths.state, or XDG_STATE_HOME)"


class Database(Store):
    """The open database. ``epoch`` rises with each opening.

    Args:
        path: the database file; its directory must exist.
        standalone: the database of a standalone job. If the file is missing, a new one is made in any case. It keeps
            no nodes: the only one ends with the job, and the next run may be on another host.

    Raises:
        DatabaseFileError: the file is no database, is damaged, belongs to another program or has a newer schema, or is
            locked by another daemon; or it is missing although it existed before.
    """

    _connection: sqlite3.Connection

    def __init__(self, path: Path, *, standalone: bool = False) -> None:
        self.path = path
        self._ballast = path.with_suffix(".ballast")
        self._backed_up = 0
        """The connection's count of changed rows at the last backup."""
        self._keeps_nodes = not standalone
        self._refuse_networked()
        if trouble(path.parent):
            # Opening the database writes to it, so it needs the space of the ballast.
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
                log.warning("%s is not a copy of the database: it stays as it is, and copies get other names", file)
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
            # A coordinator has run here, so the file was Seamark's.
            place = shell_word(str(self.path))
            first = "move it away and " if self.path.exists() else ""
            cure = f"put an intact one there; or, to start without its jobs, {first}echo empty > {place}"
        return f"{self.path} {why}, and there is no intact copy of it: {cure}"

    @property
    def _epoch_file(self) -> Path:
        return self.path.with_suffix(".epoch")

    def _unusable(self, error: sqlite3.DatabaseError) -> DatabaseFileError:
        if not _is_damage(error):
            return self._explained(error)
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
        mounts = {Path(mount.mountpoint): mount.fstype for mount in psutil.disk_partitions(all=True)}
        place = self.path.parent.resolve()
        kind = next((mounts[folder] for folder in (place, *place.parents) if folder in mounts), "")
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
        version = version_of(self._connection)
        refuse_newer(self.path, version)
        migrate(self._connection)
        if version:
            # The log may have environments of ended jobs, if the last coordinator was killed or the file was migrated.
            environment_cleanup.truncate_log(self._connection)
        self.epoch = self._begin_epoch()
        backup_paths = backups.backup_paths(self.path)
        self._environments = environment_cleanup.Environments(self._connection, self.each_job(), backup_paths)

    def _begin_epoch(self) -> int:
        run = self._connection.execute
        (last,) = run("SELECT coalesce(max(epoch), 0) FROM starts").fetchone()
        # A file beside the database also has the epoch: a restored backup has an older one, and ids depend on it.
        epoch = next_epoch(self._epoch_file, above=int(last))
        run("BEGIN IMMEDIATE")
        run("DELETE FROM starts")
        run("INSERT INTO starts VALUES (?)", (epoch,))
        run("COMMIT")
        return epoch

    def commit(self, batch: Iterable[Persist | DeleteJob], records: Iterable[ShardChanges] = ()) -> None:
        """Writes these changes in one transaction, and then erases the environments of ended jobs from the log."""
        batch = list(batch)
        try:
            super().commit(batch, records)
        except DatabaseFileError:
            self._delete_ballast()
            raise
        except sqlite3.Error as error:  # the previous run could not be read
            raise self._explained(error) from error
        for item in batch:
            if isinstance(item, DeleteJob):
                self._environments.written(item.job, None)
            else:
                self._environments.written(item.record.spec.name, without_old_environment(item.record))
        self._environments.truncate_log()

    def nodes(self) -> dict[str, NodeRecord]:
        """What the last coordinator knew of its nodes; nothing for a standalone job."""
        return super().nodes() if self._keeps_nodes else {}

    def save_nodes(self, records: Mapping[str, NodeRecord | None]) -> None:
        """Writes these records of nodes, unless this is the database of a standalone job."""
        if self._keeps_nodes:
            super().save_nodes(records)

    def save_accounts(self, records: Mapping[str, bytes | None], unix: float, *, tidy: bool = True) -> None:
        """Writes account records, without counting them as changes that require another backup."""
        before = self._connection.total_changes
        super().save_accounts(records, unix, tidy=tidy)
        self._backed_up += self._connection.total_changes - before

    def _write(self, changes: Sequence[Change]) -> None:
        try:
            sqlite_changes.write(self._connection, changes)
        except sqlite_changes.NewerShardError as error:
            raise DatabaseFileError(f"{self.path}: {error}") from error
        except sqlite3.Error as error:
            raise self._explained(error) from error

    def _explained(self, error: sqlite3.Error) -> DatabaseFileError:
        # SQLite reports a file system that became read-only as an I/O error.
        hints = {
            sqlite3.SQLITE_BUSY: "another coordinator is using it",
            sqlite3.SQLITE_READONLY: "make it and its directory writable",
            sqlite3.SQLITE_CANTOPEN: "look at the directory's permissions",
            sqlite3.SQLITE_FULL: "the disk is full, free some space",
        }
        known = hints.get(getattr(error, "sqlite_errorcode", 0) & 0xFF)
        cure = known or trouble(self.path.parent) or "check the disk"
        return DatabaseFileError(f"{self.path}: {error}: {cure}")

    def _delete_ballast(self) -> None:
        """Frees disk space for the next attempt."""
        # Nothing can be deleted on a read-only file system.
        with suppress(OSError):
            if self._ballast.stat().st_size == BALLAST_BYTES and not self._ballast.read_bytes().strip(b"\0"):
                self._ballast.unlink()

    def _fill_copy(self, job: str, copy: Path) -> None:
        sqlite_changes.fill_copy(self._connection, job, copy)

    def adopt(self, copy: Path, record: JobRecord, ahead: float) -> None:
        """Replaces the data of a job by those of a copy; see ``Store.adopt``."""
        sqlite_changes.adopt(self._connection, copy, record, ahead)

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
            backups.make_backup(self._connection, self.path, replace_older=self.backups_have_old_environment)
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
            raise self._explained(error) from error
        self.back_up()

    def temporary(self, name: str) -> Path:
        """The path of a file beside the database, for the caller to write and remove."""
        return self.path.with_name(f"{self.path.name}.{name}")

    def schedule_backups(self, disk: Executor, copies: str) -> BackupSchedule:
        """Regular backups, and copies of them in a directory; see ``Store.schedule_backups``."""
        return BackupSchedule(self, disk, copies)

    @property
    def was_restored(self) -> bool:
        """Whether this database was once a copy of another coordinator's."""
        return epoch_of_restore(self.path) is not None

    @property
    def first_since_restore(self) -> bool:
        """Whether this is the coordinator's first start since the database was restored."""
        return epoch_of_restore(self.path) == self.epoch - 1

    @property
    def newest_backup(self) -> Path:
        """The path of the last backup, which may not exist yet."""
        return backups.backup_paths(self.path)[0]

    @property
    def backups_have_old_environment(self) -> bool:
        """Whether a backup has the environment of an ended job."""
        return self._environments.in_copies

    def close(self) -> None:
        """Closes the database and unlocks it."""
        if self.backups_have_old_environment:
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


def _is_damage(error: sqlite3.DatabaseError) -> bool:
    code = getattr(error, "sqlite_errorcode", 0)
    return (code & 0xFF) in DAMAGED or code == sqlite3.SQLITE_IOERR_SHORT_READ
