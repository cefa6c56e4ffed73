"""Turns lists of changes (``../changes.py``) into statements for PostgreSQL.

All statements of a commit are sent as one text, which the server runs as one transaction. The rows of a change are one
JSON parameter, so the number of statements does not grow with the number of shards.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from typing import Any, NamedTuple

import msgspec

from seamarkd.coordinator.storage.changes import REPLACE_SHARD, Change, Delete, Put, PutShards, Row, Sql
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


def storable(values: Iterable[Any]) -> list[Any]:
    """Returns ``values`` as they are stored in PostgreSQL, with no NUL characters in strings."""
    return [without_nul(value) if isinstance(value, str) else value for value in values]


def insert(table: str, rows: Iterable[Row], *, into: str = "") -> Statement:
    """Adds rows to a table, which has none with these keys. ``into`` is another table with the same columns."""
    names = _TABLES[table].columns
    columns = ", ".join(f"decode({name}, 'base64')" if kind == "bytea" else name for name, kind in names.items())
    # JSON has no bytes: msgspec writes them as base64.
    kinds = ", ".join(f"{name} {'text' if kind == 'bytea' else kind}" for name, kind in names.items())
    stored = [dict(zip(names, storable(row), strict=True)) for row in rows]
    text = f"INSERT INTO {into or table} SELECT {columns} FROM json_to_recordset(%s) AS new({kinds})"
    return Statement(text, (msgspec.json.encode(stored).decode(),))


def statements(changes: Iterable[Change]) -> list[Statement]:
    """The statements for these changes. A change without rows needs none."""
    found = []
    for change in changes:
        if isinstance(change, Sql):
            found.append(translated(*change))
        elif isinstance(change, Delete):
            if change.values:
                found.append(_delete(change))
        elif change.rows:
            found.append(_put(change) if isinstance(change, Put) else _put_shards(change))
    return found


def translated(text: str, parameters: Sequence[Any]) -> Statement:
    """The statement for a text with SQLite's placeholders."""
    return Statement(text.replace("?", "%s"), storable(parameters))


def _put(change: Put) -> Statement:
    key, columns = _TABLES[change.table]
    text, parameters = insert(change.table, change.rows)
    update = ", ".join(f"{name} = excluded.{name}" for name in columns)
    action = f"UPDATE SET {update}" if change.replace else "NOTHING"
    return Statement(f"{text} ON CONFLICT ({key}) DO {action}", parameters)


def _put_shards(change: PutShards) -> Statement:
    text, parameters = insert("shards", change.rows)
    check = f"SELECT seamark_require((SELECT count(*) FROM done) = %s, '{NEWER_SHARD}', %s)"
    with_check = f"WITH done AS ({text} {REPLACE_SHARD} RETURNING 1) {check}"
    return Statement(with_check, (*parameters, len(change.rows), without_nul(change.refusal)))


def _delete(change: Delete) -> Statement:
    kind = _TABLES[change.table].columns[change.column]
    text = f"DELETE FROM {change.table} WHERE {change.column} = ANY(%s::{kind}[])"
    if change.job is None:
        return Statement(text, (storable(change.values),))
    return Statement(f"{text} AND job = %s", (storable(change.values), without_nul(change.job)))
