"""What the coordinator writes to its database, as lists of changes that mean the same to SQLite and PostgreSQL.

``sqlite_changes.py`` and ``postgres/changes.py`` run such a list as one transaction. The coordinator can't know whether
a commit succeeded whose connection broke, so a list has the same result if it runs twice.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from typing import Any, NamedTuple

import msgspec

from seamarkd.common.json_records import to_json
from seamarkd.coordinator.model.effects import DeleteJob, Persist
from seamarkd.coordinator.shards.ledger import ShardRow, ShardState
from seamarkd.coordinator.shards.records import ShardChanges
from seamarkd.coordinator.storage.environment_cleanup import without_old_environment
from seamarkd.coordinator.storage.reader import DatabaseReader

type Row = Sequence[Any]
"""The values of all columns of a table, in their order."""


class Put(NamedTuple):
    """Adds rows with distinct keys to a table. They replace rows with the same keys, unless ``replace`` is False."""

    table: str
    rows: Sequence[Row]
    replace: bool = True


class PutShards(NamedTuple):
    """Writes rows of shards by ``REPLACE_SHARD``. If that refuses a row, the whole transaction fails."""

    job: str
    rows: Sequence[Row]

    @property
    def refusal(self) -> str:
        """The error if a row is refused."""
        return f"job {self.job}: the database has a newer state of a shard than this daemon"


class Delete(NamedTuple):
    """Deletes the rows that have one of these values in a column; with ``job``, only those of this job."""

    table: str
    column: str
    values: Sequence[str | int]
    job: str | None = None


class Sql(NamedTuple):
    """A statement that both databases understand. Its placeholders are question marks."""

    text: str
    parameters: Sequence[str | int] = ()


Change = Put | PutShards | Delete | Sql

REPLACE_SHARD = """
ON CONFLICT (dataset, shard) DO UPDATE SET
    state = excluded.state, lease_id = excluded.lease_id, consumer = excluded.consumer, member = excluded.member,
    node = excluded.node, digest = excluded.digest, account = excluded.account
WHERE shards.state < 2 AND excluded.lease_id >= shards.lease_id
    OR (shards.state, shards.lease_id, shards.member, shards.node, shards.digest, shards.account)
    = (excluded.state, excluded.lease_id, excluded.member, excluded.node, excluded.digest, excluded.account)
"""
"""The ``ON CONFLICT`` clause for inserting shards.

It never changes a final state or lets an older lease replace a newer one. An identical row is accepted, because the
coordinator retries a commit that got no answer.
"""

_pack = msgspec.msgpack.Encoder().encode


def commit_changes(
    batch: Iterable[Persist | DeleteJob], records: Iterable[ShardChanges], database: DatabaseReader
) -> list[Change]:
    """The changes of one commit. ``database`` is read only if a new run resumes data sets of the previous one."""
    changes: list[Change] = []
    for item in batch:
        if isinstance(item, DeleteJob):
            changes += [Delete("jobs", "name", [item.job]), *delete_run(item.job)]
        else:
            changes += _job_changes(item, database)
    for record in records:
        changes += _shard_changes(record)
    return changes


def record_changes(table: str, records: Mapping[str, bytes | None]) -> list[Change]:
    """The changes that write these records by name, and delete those that are None."""
    return [
        Delete(table, "name", [name for name, record in records.items() if record is None]),
        Put(table, [(name, record) for name, record in records.items() if record is not None]),
    ]


def delete_run(job: str, kept_datasets: Collection[int] = (), kept_decisions: Collection[int] = ()) -> list[Change]:
    """The changes that delete all data of a job, except its record and the data sets and decisions that are kept."""
    datasets = f"FROM datasets WHERE job = ?{_except(kept_datasets)}"
    statements = (
        f"DELETE FROM shards WHERE dataset IN (SELECT number {datasets})",
        f"DELETE {datasets}",
        f"DELETE FROM decisions WHERE job = ?{_except(kept_decisions)}",
        "DELETE FROM incidents WHERE job = ?",
        "DELETE FROM replies WHERE job = ?",
    )
    return [Sql(text, (job,)) for text in statements]


def _except(numbers: Collection[int]) -> str:
    # The numbers are part of the text, because SQLite has no parameter for a list.
    return f" AND number NOT IN ({', '.join(f'{number:d}' for number in numbers)})" if numbers else ""


def _job_changes(item: Persist, database: DatabaseReader) -> Iterator[Change]:
    job = item.record.spec.name
    if item.fresh:
        resumed = {dataset.spec.name for dataset in item.kept}
        decisions = database.decisions(job) if resumed else []
        yield from delete_run(
            job,
            [dataset.number for dataset in item.kept],
            [decision.number for decision in decisions if decision.dataset in resumed],
        )
        for dataset in item.kept:
            # The leases of the previous run have ended, so these rows may replace any other.
            unfinished = [row for row in dataset.rows if row.state != ShardState.DONE]
            yield Put("shards", [_shard_row(dataset.number, row) for row in unfinished])
    yield Put("jobs", [(job, to_json(without_old_environment(item.record)))])
    latest = {incident.number: incident for incident in item.incidents}
    yield Put("incidents", [(job, number, to_json(incident)) for number, incident in latest.items()])


def _shard_changes(record: ShardChanges) -> Iterator[Change]:
    # Most commits change only shards and answers, so the other tables cost them nothing.
    job, answers = record.job, record.answers
    if record.dropped:
        yield Delete("shards", "dataset", record.dropped)
        yield Delete("datasets", "number", record.dropped)
    if record.datasets:
        yield Put("datasets", [(number, job, to_json(spec)) for number, spec in record.datasets.items()])
    yield PutShards(job, [_shard_row(dataset, row) for (dataset, _), row in record.rows.items()])
    saved = [reply for reply in answers.values() if reply is not None]
    yield Put("replies", [(job, reply.consumer, reply.request, _pack(reply.answer)) for reply in saved])
    if len(saved) < len(answers):
        yield Delete("replies", "consumer", [consumer for consumer, reply in answers.items() if reply is None], job)
    if record.decisions:
        yield Put("decisions", [(number, job, to_json(decision)) for number, decision in record.decisions.items()])


def _shard_row(dataset: int, row: ShardRow) -> Row:
    # The consumer is needed only as long as the shard is leased.
    consumer = row.consumer if row.state == ShardState.LEASED else ""
    return (dataset, row.shard, row.state, row.lease_id, consumer, row.member, row.node, row.digest, row.account)
