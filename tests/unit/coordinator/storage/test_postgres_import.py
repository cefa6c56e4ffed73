"""An SQLite database moves into PostgreSQL with all its data, but not over other jobs or under a running head."""

from __future__ import annotations

import os
import subprocess
import sys
from contextlib import closing
from pathlib import Path

import psycopg
import pytest
from msgspec.structs import replace

from seamark._protocol.messages import ShardAnswer
from seamarkd.coordinator.model.effects import Persist
from seamarkd.coordinator.model.nodes.node_states import NodeRecord
from seamarkd.coordinator.shards.ledger import ShardState
from seamarkd.coordinator.shards.records import SavedAnswer, ShardChanges
from seamarkd.coordinator.shards.resume import count_done, resumed_datasets
from seamarkd.coordinator.storage.postgres.database import PostgresDatabase
from seamarkd.coordinator.storage.postgres.from_sqlite import import_database
from seamarkd.coordinator.storage.sqlite import Database
from seamarkd.coordinator.storage.store import Store
from seamarkd.errors import DatabaseFileError
from seamarkd.runtime.daemon_epoch import next_epoch
from seamarkd.runtime.leadership import ACQUIRE, LAST
from support.checkout import ROOT
from support.stored_records import DATASET, decision, incident, record, row, rows
from support.suite import free_ports

RELEASED = ROOT / "tests" / "released" / "0.1.0" / "coordinator.db"


@pytest.fixture
def file(tmp_path: Path) -> Path:
    """A database with something in each table."""
    reply = SavedAnswer("i5#d/0", 3, ShardAnswer(3, "job", "i5#d/0", "recorded"))
    shards = rows(row(0, ShardState.DONE, 4), replace(row(1, ShardState.LEASED, 5), node="a\0b"))
    others = ShardChanges("job", {}, {}, {"i5#d/0": reply}, {1: decision(1, "d")})
    with Database(tmp_path / "coordinator.db") as database:
        database.commit([Persist(record(), (incident(1),))], [DATASET, shards, others])
        database.save_nodes({"a": NodeRecord("up", "", 2_000.0, 4)})
    return tmp_path / "coordinator.db"


def lead_next(url: str, role: str = "coordinator") -> int:
    """Becomes the leader as a head does, and returns the epoch."""
    with psycopg.connect(url, autocommit=True) as connection:
        _, epoch, renewal, _ = connection.execute(LAST, (role,)).fetchone() or ("", 0, "-infinity", True)
        given = {"role": role, "holder": "tcp://a:1", "above": 0, "epoch": epoch, "expires": renewal}
        taken = connection.execute(ACQUIRE, given).fetchone()
    assert taken is not None
    return int(taken[0])


def content(store: Store) -> object:
    jobs = [replace(job, unconfirmed=False) for job in store.jobs()]
    return jobs, store.incidents("job"), store.shards("job"), store.nodes()


def test_all_tables_are_imported_and_the_jobs_are_marked_as_unconfirmed(file: Path, postgres_url: str) -> None:
    before = file.read_bytes()
    next_epoch(file.with_name("lighthouse.epoch"), above=500_000)
    moved = import_database(file, postgres_url)
    assert (moved.jobs, moved.living) == (1, ["job"])
    assert file.read_bytes() == before
    assert lead_next(postgres_url, "lighthouse") > 501_000
    for is_first in (True, False):
        epoch = lead_next(postgres_url)
        assert epoch > 501_000
        with closing(PostgresDatabase(postgres_url, epoch)) as store, Database(file) as original:
            assert content(store) == content(original)
            assert (store.was_restored, store.first_since_restore) == (True, is_first)
            assert [job.unconfirmed for job in store.jobs()] == [True]


def test_a_database_with_jobs_or_a_head_is_refused(file: Path, postgres_url: str) -> None:
    import_database(file, postgres_url)
    with pytest.raises(DatabaseFileError, match=r"has jobs already \(job\).*name an empty database"):
        import_database(file, postgres_url)
    lead_next(postgres_url)
    with pytest.raises(DatabaseFileError, match="the coordinator at tcp://a:1 uses .*: end it first"):
        import_database(file, postgres_url)


def test_the_command_restores_into_the_configured_database(file: Path, postgres_url: str, tmp_path: Path) -> None:
    env = {name: value for name, value in os.environ.items() if not name.startswith("SEAMARK_")}
    directories = {"XDG_RUNTIME_DIR": str(tmp_path / "run"), "XDG_STATE_HOME": str(tmp_path / "state")}
    command = [sys.executable, "-m", "seamarkd.cli", "restore", str(file)]
    env |= {**directories, "SEAMARK_COORDINATOR_DATABASE": postgres_url}
    names = ("LIGHTHOUSE_ADDRESS", "LIGHTHOUSE_EVENTS", "COORDINATOR_ADDRESS")
    for name, port in zip(names, free_ports(3), strict=True):
        env[f"SEAMARK_{name}"] = f"tcp://127.0.0.2:{port},tcp://127.0.0.3:{port}"
    for code, says in ((0, "jobs in the copy: 1; not ended: job"), (78, "has jobs already (job)")):
        done = subprocess.run(command, env=env, capture_output=True, text=True, check=False)
        assert done.returncode == code, done.stderr
        assert says in done.stdout + done.stderr
        assert "make sure that" not in done.stdout, "each host knows the addresses of all heads"
    assert not list((tmp_path / "state").rglob("*.db"))


def test_a_database_of_release_0_1_0_is_imported(postgres_url: str) -> None:
    import_database(RELEASED, postgres_url)
    with closing(PostgresDatabase(postgres_url, lead_next(postgres_url))) as store:
        assert {"half", "done"} <= {job.spec.name for job in store.jobs()}
        half = store.previous_run("half")
        assert half is not None
        (kept,) = resumed_datasets(half, "", independent=True)
        assert count_done(kept) == 4
