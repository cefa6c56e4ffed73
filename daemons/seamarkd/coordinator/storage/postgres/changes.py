"""The statements that write the coordinator's changes to PostgreSQL.

All changes of a commit are sent as one text, which the server runs as one transaction. The rows of a table are one JSON
parameter, so the number of statements does not grow with the number of shards. Each statement has the same result if it
runs twice, because the coordinator can't know whether a commit succeeded whose connection broke.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from typing import Any, NamedTuple

import msgspec

from seamarkd.common.json_records import to_json
from seamarkd.coordinator.model.effects import DeleteJob, Persist
from seamarkd.coordinator.model.node_states import NodeRecord
from seamarkd.coordinator.shards.ledger import ShardState
from seamarkd.coordinator.shards.records import REPLACE_SHARD, ShardChanges, shard_values
from seamarkd.coordinator.storage.account_table import deletions
from seamarkd.coordinator.storage.environment_cleanup import without_old_environment
from seamarkd.coordinator.storage.postgres.schema import NEWER_SHARD


class Statement(NamedTuple):
    """A statement with its parameters."""

    text: str
    parameters: Sequence[Any] = ()


class _Table(NamedTuple):
    key: str
    columns: Mapping[str, str]


_TABLES = {
    "jobs": _Table("name", {"name": "text", "record": "bytea"}),
    "nodes": _Table("name", {"name": "text", "record": "bytea"}),
    "time_accounts": _Table("name", {"name": "text", "record": "bytea"}),
    "incidents": _Table("job, number", {"job": "text", "number": "bigint", "record": "bytea"}),
    "datasets": _Table("number", {"number": "bigint", "job": "text", "spec": "bytea"}),
    "replies": _Table("job, consumer", {"job": "text", "consumer": "text", "request": "bigint", "answer": "bytea"}),
    "decisions": _Table("number", {"number": "bigint", "job": "text", "record": "bytea"}),
    "shards": _Table(
        "dataset, shard",
        dict.fromkeys(("dataset", "shard", "state", "lease_id"), "bigint")
        | dict.fromkeys(("consumer", "member", "node", "digest"), "text")
        | {"account": "bytea"},
    ),
}


def without_nul(text: str) -> str:
    """The text as it is stored. PostgreSQL can't store the character NUL, but names and digests may have it."""
    return text.replace("\\", "\\\\").replace("\0", "\\0") if "\\" in text or "\0" in text else text


def with_nul(text: str) -> str:
    """The text that was stored by ``without_nul``."""
    return "\\".join(part.replace("\\0", "\0") for part in text.split("\\\\")) if "\\" in text else text


def insert(table: str, rows: Iterable[Sequence[Any]], *, into: str = "") -> Statement:
    """Adds rows to a table, which has none with these keys. ``into`` is another table with the same columns."""
    names = _TABLES[table].columns
    columns = ", ".join(f"decode({name}, 'base64')" if kind == "bytea" else name for name, kind in names.items())
    # JSON has no bytes: msgspec writes them as base64.
    kinds = ", ".join(f"{name} {'text' if kind == 'bytea' else kind}" for name, kind in names.items())
    stored = [
        {name: without_nul(value) if isinstance(value, str) else value for name, value in zip(names, row, strict=True)}
        for row in rows
    ]
    text = f"INSERT INTO {into or table} SELECT {columns} FROM json_to_recordset(%s) AS new({kinds})"
    return Statement(text, (msgspec.json.encode(stored).decode(),))


def put(table: str, rows: Iterable[Sequence[Any]]) -> Statement:
    """Adds rows to a table, or replaces those with the same keys."""
    key, columns = _TABLES[table]
    changes = ", ".join(f"{name} = excluded.{name}" for name in columns)
    added = insert(table, rows)
    return Statement(f"{added.text} ON CONFLICT ({key}) DO UPDATE SET {changes}", added.parameters)


def statements(
    batch: Iterable[Persist | DeleteJob], records: Iterable[ShardChanges], kept: Callable[[Persist], Collection[int]]
) -> list[Statement]:
    """The statements for the changes of one commit.

    Args:
        batch, records: see ``Store.commit``.
        kept: returns the numbers of the decisions that a new run takes over.
    """
    found: list[Statement] = []
    for item in batch:
        if isinstance(item, DeleteJob):
            found += [Statement("DELETE FROM jobs WHERE name = %s", (without_nul(item.job),))]
            found += delete_run(item.job)
        else:
            found += _put_job(item, kept)
    for record in records:
        found += _put_shards(record)
    return found


def delete_run(job: str, datasets: Collection[int] = (), decisions: Collection[int] = ()) -> list[Statement]:
    """Deletes all data of a job's run but its record, and these data sets and decisions."""
    name = without_nul(job)
    of_job = "SELECT number FROM datasets WHERE job = %s AND number <> ALL(%s::bigint[])"
    return [
        Statement(f"DELETE FROM shards WHERE dataset IN ({of_job})", (name, list(datasets))),
        Statement("DELETE FROM datasets WHERE job = %s AND number <> ALL(%s::bigint[])", (name, list(datasets))),
        Statement("DELETE FROM decisions WHERE job = %s AND number <> ALL(%s::bigint[])", (name, list(decisions))),
        *(Statement(f"DELETE FROM {table} WHERE job = %s", (name,)) for table in ("incidents", "replies")),
    ]


def _put_job(item: Persist, kept: Callable[[Persist], Collection[int]]) -> list[Statement]:
    name = item.record.spec.name
    found = []
    if item.fresh:
        found += delete_run(name, [one.number for one in item.kept], kept(item) if item.kept else ())
        # The leases of the previous run have ended, so these rows may replace any other.
        rows = [shard_values(one.number, row) for one in item.kept for row in one.rows if row.state != ShardState.DONE]
        found += [put("shards", rows)] if rows else []
    found.append(put("jobs", [(name, to_json(without_old_environment(item.record)))]))
    if item.incidents:
        latest = {one.number: one for one in item.incidents}
        found.append(put("incidents", [(name, one.number, to_json(one)) for one in latest.values()]))
    return found


def _put_shards(record: ShardChanges) -> list[Statement]:
    found = []
    if record.dropped:
        found.append(Statement("DELETE FROM shards WHERE dataset = ANY(%s)", (record.dropped,)))
        found.append(Statement("DELETE FROM datasets WHERE number = ANY(%s)", (record.dropped,)))
    if record.datasets:
        rows = [(number, record.job, to_json(spec)) for number, spec in record.datasets.items()]
        found.append(put("datasets", rows))
    if record.rows:
        text, values = insert("shards", [shard_values(dataset, row) for (dataset, _), row in record.rows.items()])
        check = f"SELECT seamark_require((SELECT count(*) FROM done) = %s, '{NEWER_SHARD}', %s)"
        problem = f"job {without_nul(record.job)}: the database has a newer state of a shard than this daemon"
        with_check = f"WITH done AS ({text} {REPLACE_SHARD} RETURNING 1) {check}"
        found.append(Statement(with_check, (*values, len(record.rows), problem)))
    answers = [reply for reply in record.answers.values() if reply is not None]
    if answers:
        found.append(put("replies", [(record.job, one.consumer, one.request, _pack(one.answer)) for one in answers]))
    gone = [without_nul(consumer) for consumer, reply in record.answers.items() if reply is None]
    if gone:
        text = "DELETE FROM replies WHERE job = %s AND consumer = ANY(%s)"
        found.append(Statement(text, (without_nul(record.job), gone)))
    if record.decisions:
        found.append(put("decisions", [(number, record.job, to_json(one)) for number, one in record.decisions.items()]))
    return found


def node_statements(records: Mapping[str, NodeRecord | None]) -> list[Statement]:
    """The statements that write these records of nodes, and delete those that are None."""
    gone = [without_nul(name) for name, record in records.items() if record is None]
    known = [(name, to_json(record)) for name, record in records.items() if record is not None]
    return [Statement("DELETE FROM nodes WHERE name = ANY(%s::text[])", (gone,)), put("nodes", known)]


def account_statements(records: Mapping[str, bytes | None], unix: float, *, tidy: bool = True) -> list[Statement]:
    """The statements that write these accounts, and delete those that are None; with ``tidy`` also the oldest."""
    gone = [without_nul(name) for name, record in records.items() if record is None]
    known = [(name, record) for name, record in records.items() if record is not None]
    return [
        Statement("DELETE FROM time_accounts WHERE name = ANY(%s::text[])", (gone,)),
        put("time_accounts", known),
        *(Statement(text.replace("?", "%s"), parameters) for text, parameters in (deletions(unix) if tidy else ())),
    ]


_pack = msgspec.msgpack.Encoder().encode
