"""What the coordinator needs of the store that survives it: an SQLite file (``database.py``) or PostgreSQL
(``postgres_database.py``)."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from concurrent.futures import Executor
from pathlib import Path
from typing import Protocol

from seamark.protocol.messages import Dataset, Incident, ShardDecision, ShardEntry
from seamarkd.coordinator.model.effects import DeleteJob, Persist
from seamarkd.coordinator.model.job import JobRecord
from seamarkd.coordinator.model.node_states import NodeRecord
from seamarkd.coordinator.shards.records import SavedShards, ShardChanges
from seamarkd.coordinator.shards.resume import PreviousRun


class Upkeep(Protocol):
    """What a store needs regularly while the coordinator serves."""

    @property
    def trouble(self) -> str:
        """What is wrong, for the user; empty if nothing is."""

    def tend(self) -> None:
        """Does in the background what is due. Called after each commit, and each second."""

    async def close(self) -> None:
        """Does what is left before the coordinator ends."""


class Store(Protocol):
    """Jobs, incidents, shards, nodes and accounts. All methods raise ``DatabaseFileError`` if the store can't be used.

    The shell calls them on one thread, but for ``trouble``.
    """

    @property
    def epoch(self) -> int:
        """Higher than in any earlier coordinator."""

    @property
    def was_restored(self) -> bool:
        """Whether the jobs come from a copy, which may be older than the last start or end of a job."""

    @property
    def first_since_restore(self) -> bool:
        """Whether this is the first coordinator that has the jobs of that copy."""

    def job(self, name: str) -> JobRecord | None:
        """The record of a job."""

    def jobs(self) -> list[JobRecord]:
        """All job records."""

    def each_job(self) -> Iterator[JobRecord]:
        """All job records, one at a time."""

    def incidents(self, job: str) -> list[Incident]:
        """The latest incidents of a job, oldest first."""

    def datasets(self, job: str) -> list[tuple[int, Dataset]]:
        """The data sets of a job, by number."""

    def shards(self, job: str) -> SavedShards:
        """All data about a job's shards."""

    def page(self, dataset: int, first: int, limit: int, *, living: bool = True) -> list[ShardEntry]:
        """Shards of a data set that were ever leased, from ``first`` on."""

    def decisions(self, job: str) -> list[ShardDecision]:
        """The latest decisions about a job's shards, oldest first."""

    def previous_run(self, job: str) -> PreviousRun | None:
        """The last run of a job that has ended, for the next run of the same name."""

    def nodes(self) -> dict[str, NodeRecord]:
        """What the last coordinator knew of its nodes."""

    def accounts(self, after: str, before: str, limit: int) -> list[tuple[str, bytes]]:
        """The accounts between these two names, in their order; see ``account_table.py``."""

    def commit(self, batch: Iterable[Persist | DeleteJob], records: Iterable[ShardChanges] = ()) -> None:
        """Writes these changes in one transaction. They are durable when this returns.

        After an error, the same changes can be committed again, alone or with later ones.
        """

    def save_nodes(self, records: Mapping[str, NodeRecord | None]) -> None:
        """Writes these records of nodes in one transaction; None deletes one."""

    def save_accounts(self, records: Mapping[str, bytes | None], unix: float, *, tidy: bool = True) -> None:
        """Writes these accounts in one transaction; None deletes one.

        ``unix`` is the present time. With ``tidy``, the oldest are deleted if there are too many.
        """

    def extract(self, job: str) -> tuple[Path, JobRecord] | None:
        """Writes the data of a job into an SQLite file of its own. None if the job wants no copies."""

    def adopt(self, copy: Path, record: JobRecord, ahead: float) -> None:
        """Replaces the data of a job by those of such a file; see ``job_copies.adopt``."""

    def temporary(self, name: str) -> Path:
        """The path of a file of this name on a local disk, for the caller to write and remove."""

    def trouble(self) -> str:
        """Why the next commit will probably fail, and what the user can do; empty if nothing is known. Never waits."""

    def upkeep(self, disk: Executor, copies: str) -> Upkeep:
        """The regular work for this store.

        Args:
            disk: the thread that uses the store.
            copies: the directory for copies of the SQLite file (``coordinator.copies``); empty for none.
        """

    def close(self) -> None:
        """Ends the use of the store."""
