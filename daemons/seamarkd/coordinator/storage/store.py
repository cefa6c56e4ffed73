"""The coordinator's database as its shell sees it: an SQLite file (``sqlite.py``) or PostgreSQL (``postgres/``)."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Iterable, Mapping, Sequence
from concurrent.futures import Executor
from pathlib import Path

from seamarkd.common.json_records import to_json
from seamarkd.coordinator.model.effects import DeleteJob, Persist
from seamarkd.coordinator.model.jobs.record import JobRecord
from seamarkd.coordinator.model.nodes.node_states import NodeRecord
from seamarkd.coordinator.shards.records import ShardChanges
from seamarkd.coordinator.storage.account_table import delete_oldest
from seamarkd.coordinator.storage.backup_schedule import Backups
from seamarkd.coordinator.storage.changes import Change, commit_changes, record_changes
from seamarkd.coordinator.storage.job_copies import new_copy
from seamarkd.coordinator.storage.reader import DatabaseReader


class Store(DatabaseReader, ABC):
    """The interface of the coordinator's database, which stores jobs, incidents, shards, nodes and accounts.

    The shell calls all methods but ``trouble`` on one thread. Those that write raise ``DatabaseFileError`` if the
    database can't be used.

    Attributes:
        epoch: higher than in any earlier coordinator.
    """

    epoch: int

    @property
    @abstractmethod
    def was_restored(self) -> bool:
        """Whether the jobs come from a copy, which may be older than the last start or end of a job."""

    @property
    @abstractmethod
    def first_since_restore(self) -> bool:
        """Whether this is the first coordinator since the database was restored from a copy."""

    def commit(self, batch: Iterable[Persist | DeleteJob], records: Iterable[ShardChanges] = ()) -> None:
        """Writes these changes in one transaction. They are durable when this returns.

        After an error, the same changes can be committed again, alone or with later ones.
        """
        self._write(commit_changes(batch, records, self))

    def save_nodes(self, records: Mapping[str, NodeRecord | None]) -> None:
        """Writes these records of nodes in one transaction; None deletes one."""
        encoded = {name: None if record is None else to_json(record) for name, record in records.items()}
        self._write(record_changes("nodes", encoded))

    def save_accounts(self, records: Mapping[str, bytes | None], unix: float, *, tidy: bool = True) -> None:
        """Writes these accounts in one transaction; None deletes one.

        ``unix`` is the present time. With ``tidy``, the oldest are deleted if there are too many.
        """
        self._write(record_changes("time_accounts", records) + (delete_oldest(unix) if tidy else []))

    def extract(self, job: str) -> tuple[Path, JobRecord] | None:
        """Writes the data of a job into an SQLite file of its own. None if the job wants no copies.

        Raises:
            DatabaseFileError, sqlite3.Error, OSError: it failed.
        """
        record = self.job(job)
        if record is None or not record.books:
            return None
        copy = self.temporary(f"{job}.extract")
        new_copy(copy, record)
        self._fill_copy(job, copy)
        return copy, record

    @abstractmethod
    def adopt(self, copy: Path, record: JobRecord, ahead: float) -> None:
        """Replaces a job's data with the contents of a file written by ``extract``, in one transaction.

        Args:
            copy: a complete copy on a local disk.
            record: the new record of the job.
            ahead: seconds by which this host's clock is ahead of the clock in the copy.

        Raises:
            DatabaseFileError, sqlite3.Error: nothing was changed.
            LostConnectionError: it is not known whether the data were replaced. The call can be repeated.
        """

    @abstractmethod
    def temporary(self, name: str) -> Path:
        """The path of a file of this name on a local disk, for the caller to write and remove."""

    @abstractmethod
    def trouble(self) -> str:
        """Why the next commit will probably fail, and what the user can do; empty if nothing is known. Never waits."""

    @abstractmethod
    def schedule_backups(self, disk: Executor, copies: str) -> Backups:
        """The regular backups of this database.

        Args:
            disk: the thread that uses the database.
            copies: the directory for copies of the SQLite file (``coordinator.copies``); empty for none.
        """

    @abstractmethod
    def _write(self, changes: Sequence[Change]) -> None:
        """Runs these changes as one transaction, which is durable when this returns."""

    @abstractmethod
    def _fill_copy(self, job: str, copy: Path) -> None:
        """Adds the job's shards and its rows of ``JOB_TABLES`` to a file that ``new_copy`` has made."""
