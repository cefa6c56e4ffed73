"""The tables of the coordinator's PostgreSQL database. They have the columns of those in SQLite (``schema.py``).

They are in the first schema of the search path, so that several clusters can share a server. The table ``seamark`` has
numbers about the database itself. ``runtime/leadership.py`` has the table ``leaders``.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any

from seamarkd.coordinator.storage.schema import refuse_newer
from seamarkd.errors import DatabaseFileError

SCHEMA_VERSION = 2
GET_VERSION = "SELECT value FROM seamark WHERE name = 'schema'"
SET_VERSION = f"UPDATE seamark SET value = {SCHEMA_VERSION} WHERE name = 'schema'"
OTHER_LEADER = "SM001"
"""The error code of a change by a coordinator that does not lead any more."""
OLD_CONNECTION = "SM002"
"""The error code of a change that arrived late, by a connection that the coordinator has replaced."""
NEWER_SHARD = "SM003"
"""The error code of a change that would replace a final state or a newer lease of a shard."""
ACCOUNTS = 'CREATE TABLE time_accounts (name text COLLATE "C" PRIMARY KEY, record bytea NOT NULL)'
CREATE = f"""
CREATE TABLE seamark (name text PRIMARY KEY, value bigint NOT NULL);
INSERT INTO seamark VALUES ('schema', {SCHEMA_VERSION}), ('connection', 0);
CREATE TABLE jobs (name text COLLATE "C" PRIMARY KEY, record bytea NOT NULL);
CREATE TABLE incidents (job text, number bigint, record bytea NOT NULL, PRIMARY KEY (job, number));
CREATE TABLE datasets (number bigint PRIMARY KEY, job text NOT NULL, spec bytea NOT NULL);
CREATE INDEX datasets_of_job ON datasets (job);
CREATE TABLE shards (
    dataset bigint, shard bigint, state bigint NOT NULL, lease_id bigint NOT NULL, consumer text NOT NULL,
    member text NOT NULL, node text NOT NULL, digest text NOT NULL, account bytea NOT NULL, PRIMARY KEY (dataset, shard)
);
CREATE TABLE replies (
    job text, consumer text, request bigint NOT NULL, answer bytea NOT NULL, PRIMARY KEY (job, consumer)
);
CREATE TABLE decisions (number bigint PRIMARY KEY, job text NOT NULL, record bytea NOT NULL);
CREATE INDEX decisions_of_job ON decisions (job);
CREATE TABLE nodes (name text PRIMARY KEY, record bytea NOT NULL);
{ACCOUNTS};
CREATE FUNCTION seamark_require(condition boolean, code text, problem text) RETURNS void LANGUAGE plpgsql AS $$
BEGIN
    IF condition IS NOT TRUE THEN RAISE EXCEPTION USING ERRCODE = code, MESSAGE = problem; END IF;
END $$;
"""
"""SQL that creates the schema. ``seamark_require`` lets one statement abort all changes that were sent with it."""
OURS = ("seamark", "jobs", "incidents", "datasets", "shards", "replies", "decisions", "nodes", "time_accounts")
_FOUND = "SELECT tablename::text FROM pg_tables WHERE schemaname = current_schema() AND tablename = ANY(%s)"


def prepare(run: Callable[[str, Sequence[Any]], list[Any]], place: str) -> None:
    """Creates the tables that are missing. Only the leading coordinator migrates their records.

    Args:
        run: runs statements as one transaction, and returns the rows of the last one.
        place: the database, for errors.

    Raises:
        DatabaseFileError: see ``own_tables``. Nothing was changed.
    """
    found = own_tables(run, place)
    if not found:
        run(CREATE, ())
    elif "time_accounts" not in found:
        run(ACCOUNTS, ())


def own_tables(run: Callable[[str, Sequence[Any]], list[Any]], place: str) -> list[str]:
    """Returns the names of the coordinator's tables that exist. See ``prepare`` for the arguments.

    Raises:
        DatabaseFileError: the tables are another program's, or have a newer schema.
    """
    found = [name for (name,) in run(_FOUND, (list(OURS),))]
    if "seamark" in found:
        ((version,),) = run(GET_VERSION, ()) or [(0,)]
        refuse_newer(place, version, SCHEMA_VERSION)
    elif found:
        raise DatabaseFileError(
            f"{place} has a table {found[0]} that is not Seamark's: name another database in coordinator.database, or "
            "another schema of this one (CREATE SCHEMA seamark, and ?options=-csearch_path%3Dseamark after the URL)"
        )
    return found
