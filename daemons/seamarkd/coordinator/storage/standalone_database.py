"""The database of a standalone job, which must be able to start while the disk of that database is full."""

from __future__ import annotations

import shutil
import sqlite3
import time
from collections.abc import Iterable, Sequence
from contextlib import suppress
from pathlib import Path

from msgspec.structs import replace

from seamark._base.disk_space import free_bytes, is_out_of_room
from seamarkd.common.host_clock import this_clock
from seamarkd.common.jobs import ENDED, stored_command
from seamarkd.config.directories import private
from seamarkd.coordinator.model.effects import DeleteJob, Persist
from seamarkd.coordinator.model.jobs.record import on_clock, over, without_environment
from seamarkd.coordinator.shards.records import ShardChanges
from seamarkd.coordinator.storage.changes import Change
from seamarkd.coordinator.storage.sqlite import FREE_BYTES, Database
from seamarkd.errors import DatabaseFileError, StateError


class StandaloneDatabase(Database):
    """Opens a standalone job's database, and marks a job that was killed in it as failed.

    If the disk has no room for that, a copy in the directory ``scratch`` answers all reads. Each write then tries to
    open the real file, and fails until that succeeds. So nothing counts as stored that is only in the copy.

    It never stores the job's environment or its long arguments, which may have credentials: no later coordinator
    restarts this job, and nothing would delete them after a kill.

    Raises:
        StateError: the database can't be used for another reason than a full disk.
    """

    def __init__(self, path: Path, scratch: Path) -> None:
        self._wanted = path
        try:
            self._become(_opened(path))
        except (StateError, FileNotFoundError) as error:
            is_in_use = getattr(error.__cause__, "sqlite_errorcode", 0) == sqlite3.SQLITE_BUSY
            if is_in_use or not is_out_of_room(path.parent):
                raise
            for suffix in ("", "-wal", "-journal"):
                with suppress(FileNotFoundError):
                    shutil.copyfile(f"{path}{suffix}", scratch / f"{path.name}{suffix}")
            self._become(_opened(scratch / path.name))

    def commit(self, batch: Iterable[Persist | DeleteJob], records: Iterable[ShardChanges] = ()) -> None:
        """Writes these changes in one transaction; see `Database.commit`."""
        self._open_wanted()
        batch, records = [*map(_without_secrets, batch)], list(records)
        try:
            super().commit(batch, records)
        except DatabaseFileError:
            # The failure has freed the ballast.
            super().commit(batch, records)

    def back_up(self) -> None:
        """Makes a backup if the disk has room for it."""
        if self.path == self._wanted and free_bytes(self.path) >= self.path.stat().st_size + 2 * FREE_BYTES:
            try:
                super().back_up()
            except DatabaseFileError:
                if not is_out_of_room(self.path.parent):
                    raise

    def trouble(self) -> str:
        """Why the next commit will probably fail, and what the user can do; empty if nothing is wrong."""
        return super().trouble() if self.path == self._wanted else self._no_room()

    def _write(self, changes: Sequence[Change]) -> None:
        self._open_wanted()
        super()._write(changes)

    def _open_wanted(self) -> None:
        if self.path == self._wanted:
            return
        if is_out_of_room(self._wanted.parent):
            raise DatabaseFileError(self._no_room())
        try:
            private(self._wanted.parent)
            real = _opened(self._wanted)
        except (StateError, OSError) as error:
            raise DatabaseFileError(str(error)) from error
        self._connection.close()
        self._become(real)

    def _become(self, database: Database) -> None:
        """Takes over an open database. The coordinator's shell and its helpers keep their reference to this object."""
        vars(self).update(vars(database))

    def _no_room(self) -> str:
        return f"the disk of {self._wanted.parent} is full: free some space"


def _without_secrets(item: Persist | DeleteJob) -> Persist | DeleteJob:
    if isinstance(item, DeleteJob):
        return item
    spec = replace(without_environment(item.record.spec), argv=stored_command(item.record.spec.argv))
    return replace(item, record=replace(item.record, spec=spec))


def _opened(path: Path) -> Database:
    database = Database(path, standalone=True)
    try:
        # A database can be opened only once, so no other run of this name is alive.
        killed = [on_clock(record, this_clock()) for record in database.jobs() if record.state not in ENDED]
        database.commit([Persist(over(record, time.monotonic()), ()) for record in killed])
    except BaseException:
        database.close()
        raise
    return database
