"""Reads the coordinator's database, for the coordinator itself and for the command line."""

from __future__ import annotations

import logging
import sqlite3
from collections.abc import Iterable, Iterator, Sequence
from contextlib import closing, contextmanager, suppress
from pathlib import Path
from typing import Any, Protocol

import msgspec
from msgspec.structs import replace

from seamark._protocol.messages import Dataset, Incident, ShardAnswer, ShardDecision, ShardEntry
from seamarkd.common.json_records import from_json
from seamarkd.coordinator.model.failures.incidents import KEPT
from seamarkd.coordinator.model.jobs.record import JobRecord
from seamarkd.coordinator.model.nodes.node_states import NodeRecord
from seamarkd.coordinator.shards.ledger import Account, ShardRow, ShardState
from seamarkd.coordinator.shards.records import SavedAnswer, SavedDataset, SavedShards
from seamarkd.coordinator.shards.resume import PreviousRun
from seamarkd.coordinator.shards.service import DECISION_HISTORY
from seamarkd.coordinator.storage.migrations.tables import migrate
from seamarkd.coordinator.storage.schema import SCHEMA_VERSION, refuse_newer, version_of
from seamarkd.errors import DatabaseFileError

log = logging.getLogger(__name__)


class Rows(Protocol):
    """The result of a statement."""

    def __iter__(self) -> Iterator[Any]: ...
    def fetchone(self) -> Any: ...
    def fetchall(self) -> list[Any]: ...


class Connection(Protocol):
    """A connection to SQLite or PostgreSQL. The statements in this file mean the same to both."""

    def execute(self, statement: str, parameters: Sequence[Any] = ..., /) -> Rows: ...
    def close(self) -> None: ...


class DatabaseReader:
    """Reads jobs, incidents, shards, nodes and accounts.

    Args:
        connection: to the database. This object closes it.
    """

    def __init__(self, connection: Connection) -> None:
        self._connection = connection

    def close(self) -> None:
        """Closes the database and unlocks it."""
        self._connection.close()

    def job(self, name: str) -> JobRecord | None:
        """The record of a job."""
        record = self._job_record(name)
        return None if record is None else _decode_or_fail(f"the record of job {name}", record, JobRecord)

    def _job_record(self, name: str) -> bytes | None:
        row = self._connection.execute("SELECT record FROM jobs WHERE name = ?", (name,)).fetchone()
        return row[0] if row else None

    def jobs(self) -> list[JobRecord]:
        """All job records.

        Raises:
            DatabaseFileError: a record can't be read.
        """
        return list(self.each_job())

    def each_job(self) -> Iterator[JobRecord]:
        """All job records, one at a time. A thousand of them with their environments need much memory."""
        for name, record in self._connection.execute("SELECT name, record FROM jobs ORDER BY name"):
            yield _decode_or_fail(f"the record of job {name}", record, JobRecord)

    def incidents(self, job: str) -> list[Incident]:
        """The latest incidents of a job, as many as a coordinator keeps in memory, oldest first."""
        return _decode_readable(f"incidents of job {job}", self._incident_rows(job), Incident)

    def _incident_rows(self, job: str) -> list[tuple[bytes]]:
        rows = self._connection.execute(
            "SELECT record FROM incidents WHERE job = ? ORDER BY number DESC LIMIT ?", (job, KEPT)
        ).fetchall()
        return rows[::-1]

    def datasets(self, job: str) -> list[tuple[int, Dataset]]:
        """The data sets of a job, by number."""
        rows = self._connection.execute("SELECT number, spec FROM datasets WHERE job = ? ORDER BY number", (job,))
        return [
            (number, _decode_or_fail(f"a data set of job {job}", spec, Dataset)) for number, spec in rows.fetchall()
        ]

    def shards(self, job: str) -> SavedShards:
        """All data about a job's shards."""
        return SavedShards(
            datasets=[
                SavedDataset(number, spec, self._done_shards(number), self._rows(number))
                for number, spec in self.datasets(job)
            ],
            answers=self._answers(job),
            decisions=self.decisions(job),
        )

    def previous_run(self, job: str) -> PreviousRun | None:
        """The last run of a job that has ended, for the next run of the same name."""
        record = self.job(job)
        if record is None:
            return None
        saved = self.shards(job)
        return PreviousRun(record.state, saved.datasets, record.inputs, saved.decisions, argv=record.spec.argv)

    def _done_shards(self, dataset: int) -> list[tuple[int, int]]:
        return self._connection.execute(
            "SELECT shard, lease_id FROM shards WHERE dataset = ? AND state = ? AND length(account) = 0",
            (dataset, ShardState.DONE),
        ).fetchall()

    def _rows(self, dataset: int) -> list[ShardRow]:
        found = self._connection.execute(
            "SELECT shard, state, lease_id, consumer, member, node, digest, account FROM shards "
            "WHERE dataset = ? AND NOT (state = ? AND length(account) = 0)",
            (dataset, ShardState.DONE),
        )
        return [ShardRow(*values) for values in found.fetchall()]

    def page(self, dataset: int, first: int, limit: int, *, living: bool = True) -> list[ShardEntry]:
        """Shards of a data set that were ever leased, from ``first`` on. An ended job has no leases any more."""
        found = self._connection.execute(
            "SELECT shard, state, lease_id, member, node, digest, account FROM shards "
            "WHERE dataset = ? AND shard >= ? ORDER BY shard LIMIT ?",
            (dataset, first, limit),
        )
        entries = [_entry(*values) for values in found.fetchall()]
        if living:
            return entries
        return [replace(entry, state="PENDING") if entry.state == "LEASED" else entry for entry in entries]

    def accounts(self, after: str, before: str, limit: int) -> list[tuple[str, bytes]]:
        """The accounts between these two names, in their order; see ``account_table.py``."""
        return self._connection.execute(
            "SELECT name, record FROM time_accounts WHERE name > ? AND name < ? ORDER BY name LIMIT ?",
            (after, before, limit),
        ).fetchall()

    def nodes(self) -> dict[str, NodeRecord]:
        """What the last coordinator knew of its nodes. Records that can't be read are left out."""
        found = {}
        for name, record in self._connection.execute("SELECT name, record FROM nodes"):
            with suppress(msgspec.DecodeError):
                found[name] = from_json(record, NodeRecord)
        return found

    def _answers(self, job: str) -> list[SavedAnswer]:
        rows = self._connection.execute("SELECT consumer, request, answer FROM replies WHERE job = ?", (job,))
        answers = []
        for consumer, request, answer in rows.fetchall():
            # If its last answer can't be read, a consumer that repeats its request gets a new one.
            with suppress(msgspec.DecodeError):
                answers.append(SavedAnswer(consumer, request, _unpack(answer)))
        return answers

    def decisions(self, job: str) -> list[ShardDecision]:
        """The latest decisions about a job's shards, oldest first."""
        rows = self._connection.execute(
            "SELECT record FROM decisions WHERE job = ? ORDER BY number DESC LIMIT ?", (job, DECISION_HISTORY)
        ).fetchall()
        return _decode_readable(f"decisions about job {job}", rows[::-1], ShardDecision)


@contextmanager
def open_read_only(path: Path, *, copy: bool = False) -> Iterator[DatabaseReader]:
    """Opens a database that no daemon has locked. One of an earlier schema is migrated in memory.

    Args:
        path: the file.
        copy: no program writes to the file, and its file system may have no locks.

    Raises:
        DatabaseFileError: the file is no database, has a newer schema, or a daemon has locked it.
    """
    try:
        address = f"{path.absolute().as_uri()}?mode=ro{'&immutable=1' if copy else ''}"
        with closing(sqlite3.connect(address, uri=True)) as file:
            version = version_of(file)
            refuse_newer(path, version)
            if version == SCHEMA_VERSION:
                yield DatabaseReader(file)
                return
            with closing(sqlite3.connect(":memory:", isolation_level=None)) as migrated:
                # Without the lock of a transaction, the backup would wait for a coordinator that starts meanwhile.
                file.execute("BEGIN")
                version_of(file)
                file.backup(migrated)
                file.rollback()
                migrate(migrated)
                yield DatabaseReader(migrated)
    except sqlite3.Error as error:
        raise DatabaseFileError(f"{path}: {error}") from error


_unpack = msgspec.msgpack.Decoder(ShardAnswer).decode


def _decode_or_fail[T](what: str, record: bytes, kind: type[T]) -> T:
    """Decodes a record without which the coordinator can't handle a job."""
    try:
        return from_json(record, kind)
    except msgspec.DecodeError as error:
        raise DatabaseFileError(f"{what} can't be read ({error}): start the Seamark that wrote it") from None


def _decode_readable[T](what: str, rows: Iterable[tuple[bytes]], kind: type[T]) -> list[T]:
    """Decodes the records that can be read. They are history, so the others can be left out."""
    found = []
    unreadable = ""
    for (record,) in rows:
        try:
            found.append(from_json(record, kind))
        except msgspec.DecodeError as error:
            unreadable = str(error)
    if unreadable:
        log.warning("some %s can't be read, and are left out: %s", what, unreadable)
    return found


def _entry(shard: int, state: int, lease_id: int, member: str, node: str, digest: str, account: bytes) -> ShardEntry:
    known = from_json(account, Account) if account else Account()
    return ShardEntry(
        shard=shard,
        state=ShardState(state).name,  # type: ignore[arg-type]
        lease_id=lease_id,
        member=member,
        node=node,
        progress=known.progress,
        skip=known.skip,
        digest=digest,
    )
