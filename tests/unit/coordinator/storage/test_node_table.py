"""The states of nodes in the coordinator's database."""

from __future__ import annotations

from pathlib import Path

import pytest

from seamarkd.coordinator.model.nodes.node_states import NodeRecord
from seamarkd.coordinator.storage.reader import open_read_only
from seamarkd.coordinator.storage.sqlite import Database
from seamarkd.errors import DatabaseFileError

LOST = NodeRecord("lost", "sends no heartbeat", 1_000.0, 8, {20_000: 2})
UP = NodeRecord("up", "", 2_000.0, 4)


def test_records_of_nodes_survive_a_restart_until_they_are_deleted(tmp_path: Path) -> None:
    path = tmp_path / "m.db"
    with Database(path) as database:
        assert database.nodes() == {}
        database.save_nodes({"a": UP, "b": UP})
        database.save_nodes({"a": LOST, "b": None, "unknown": None})
    with Database(path) as database:
        assert database.nodes() == {"a": LOST}
    with open_read_only(path) as reader:
        assert reader.nodes() == {"a": LOST}


def test_a_standalone_job_remembers_no_node(tmp_path: Path) -> None:
    with Database(tmp_path / "m.db", standalone=True) as database:
        database.save_nodes({"a": LOST})
        assert database.nodes() == {}


def test_a_record_that_cannot_be_read_is_left_out(tmp_path: Path) -> None:
    with Database(tmp_path / "m.db") as database:
        database.save_nodes({"a": LOST, "b": UP})
        database._connection.execute("UPDATE nodes SET record = x'7b7d' WHERE name = 'b'")
        assert database.nodes() == {"a": LOST}


def test_a_refused_write_changes_nothing_and_says_what_to_do(tmp_path: Path) -> None:
    with Database(tmp_path / "m.db") as database:
        database.save_nodes({"a": LOST})
        database._connection.execute("PRAGMA query_only = ON")
        with pytest.raises(DatabaseFileError, match="make it and its directory writable"):
            database.save_nodes({"a": UP})
        database._connection.execute("PRAGMA query_only = OFF")
        assert database.nodes() == {"a": LOST}
