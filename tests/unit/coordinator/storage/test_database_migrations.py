"""The databases, job copies and job histories of earlier releases open whole, by one migration."""

from __future__ import annotations

import importlib.util
import json
import shutil
import signal
import sqlite3
import subprocess
import sys
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing
from pathlib import Path
from typing import Any

import pytest
from msgspec.structs import replace

from seamark._auto.record import names
from seamark._objects.mount import Mount
from seamark._protocol import cause_codes, messages
from seamark._protocol.messages import Incident, Note, RankPlace
from seamarkd.agent.keeper.imports.preload import PRELOAD
from seamarkd.cli import job_history
from seamarkd.cli.run.launchers import PROGRAM
from seamarkd.common.json_records import from_json, to_json
from seamarkd.coordinator.model.jobs.record import JobRecord
from seamarkd.coordinator.storage import job_copies
from seamarkd.coordinator.storage.head_restore import restore
from seamarkd.coordinator.storage.migrations.jobs import MODULES, upgraded_job
from seamarkd.coordinator.storage.reader import DatabaseReader, open_read_only
from seamarkd.coordinator.storage.schema import SCHEMA_VERSION, version_of
from seamarkd.coordinator.storage.sqlite import Database
from seamarkd.errors import DatabaseFileError, LostLeadershipError
from support.coordinator_stores import OpenStore, lead
from support.released import RELEASED
from support.stored_records import incident, record

OF_0_1_0 = RELEASED / "0.1.0/coordinator.db"
BOOKS_OF_0_2_0 = RELEASED / "0.2.0/demo/books/infer.db"
OF_0_7_0 = RELEASED / "0.7.0/coordinator.db"
STATES = {
    "command": "SUCCEEDED",
    "fails": "FAILED",
    "hangs": "SUCCEEDED",
    "kept": "PENDING",
    "noted": "SUCCEEDED",
    "queued": "PENDING",
    "queued-command": "PENDING",
    "stopped": "CANCELLED",
    "wrapped": "SUCCEEDED",
}
WAITED_FOR = "rank 1 is waited for: it has not joined all_reduce (number 5 of process group 0), and is at "
OUTAGE = "seamark._objects.store.StoreError: can't read s3://b: the bucket is unreachable: refused"
OPTIONS = ", run the command with --resume-from 'my runs'"


def copied(database: Path, directory: Path) -> Path:
    return Path(shutil.copyfile(database, directory / database.name))


def fill_postgres(url: str, database: Path) -> None:
    """Gives a PostgreSQL database the schema 1 and the unmigrated rows of an SQLite file."""
    import psycopg

    from seamarkd.coordinator.storage.postgres.schema import CREATE

    file = sqlite3.connect(f"{database.as_uri()}?immutable=1", uri=True)
    with closing(file), psycopg.connect(url) as connection:
        connection.execute(f"{CREATE} UPDATE seamark SET value = 1 WHERE name = 'schema'")
        for table in ("jobs", "incidents", "nodes", "time_accounts"):
            with connection.cursor().copy(f"COPY {table} FROM STDIN") as copy:
                for row in file.execute(f"SELECT * FROM {table}"):
                    copy.write_row(row)


@pytest.fixture(
    params=["sqlite", "read-only", "restored head", "postgresql", "postgresql read-only", "postgresql import"]
)
def reader(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[DatabaseReader]:
    """The database of 0.7.0, by each way in which it can be opened. A coordinator opens it for the second time."""
    path = copied(OF_0_7_0, tmp_path)
    with ExitStack() as stack:
        if request.param == "read-only":
            yield stack.enter_context(open_read_only(path))
            assert path.read_bytes() == OF_0_7_0.read_bytes()
        elif request.param.startswith("postgresql"):
            yield open_in_postgres(request.param, request.getfixturevalue("postgres_url"), stack)
        else:
            if request.param == "restored head":
                path.unlink()
                restore(OF_0_7_0, tmp_path)
            Database(path).close()
            yield stack.enter_context(Database(path))


def open_in_postgres(way: str, url: str, stack: ExitStack) -> DatabaseReader:
    from seamarkd.coordinator.storage.postgres.database import PostgresDatabase
    from seamarkd.coordinator.storage.postgres.from_sqlite import import_database
    from seamarkd.coordinator.storage.postgres.reader import open_postgres

    if way == "postgresql import":
        import_database(OF_0_7_0, url)
    else:
        fill_postgres(url, OF_0_7_0)
    if way == "postgresql":
        lead(url, 1)
        PostgresDatabase(url, 1).close()
        lead(url, 2)
        return stack.enter_context(closing(PostgresDatabase(url, 2)))
    return stack.enter_context(open_postgres(url))


def test_the_database_of_0_7_0_opens_whole(reader: DatabaseReader) -> None:
    jobs = {name: reader.job(name) for name in STATES}
    assert {name: job.state for name, job in jobs.items()} == STATES
    assert [note.code for note in jobs["noted"].coded_notes] == [messages.NOT_PROTECTED]
    assert jobs["fails"].result.startswith("rank 1 exited with code 1: ValueError: no such column")
    assert jobs["hangs"].checks.counts == {messages.IDENTICAL: 1}
    assert list(reader.nodes()) == ["host"]
    assert reader.accounts("", "~", 1)

    found = {
        name: [(one.failures[0].cause.kind, one.failures[0].cause.code, one.outcome) for one in reader.incidents(name)]
        for name in ("wrapped", "hangs", "fails", "kept")
    }
    assert found == {
        "wrapped": [
            ("exception", cause_codes.OTHER, messages.REPAIRED),
            ("signal", cause_codes.OTHER, messages.REPLACED),
            ("hang", cause_codes.OTHER, messages.REPAIRED),
        ],
        "hangs": [("hang", cause_codes.JOB_HANG, messages.ALL_RESTARTED)],
        "fails": [
            ("exit", cause_codes.UNCAUGHT, messages.ALL_RESTARTED),
            ("exit", cause_codes.UNCAUGHT, messages.ENDED_THE_JOB),
        ],
        "kept": [("node", cause_codes.OTHER, messages.UNDECIDED)],
    }
    raised, _, hang = (one.failures[0] for one in reader.incidents("wrapped"))
    assert raised.cause.is_own
    assert raised.cause.text.endswith("KeyError: 'label'")
    assert hang.cause.text == "it did not call ping() for 5.5 s (5 s are allowed)"
    assert hang.awaited == (1,)
    assert hang.places == (
        RankPlace(f"{WAITED_FOR}jobs.py:43 in work", ("jobs.py:47 in <module>",)),
        RankPlace("rank 0 is at jobs.py:44 in work, in all_reduce"),
    )

    assert jobs["queued-command"].spec.argv == [PROGRAM, "sh", "-c", "touch command.done"]
    queued = jobs["queued"].spec
    assert set(queued.preload) <= set(PRELOAD)
    assert {name: value for name, value in queued.env.items() if name.startswith("SEAMARK_")} == {
        "SEAMARK_AGENT_NODE": "host",
        "SEAMARK_AGENT_SLOTS": "2",
        "SEAMARK_DEADLOCK_TIMEOUT": "900",
        "SEAMARK_JOB_SECRET": "0" * 64,
        "SEAMARK_PLAIN_CHECKPOINTS": "1",
        "SEAMARK_WAIT_TIMEOUT": "900",
    }


def test_the_renamed_modules_exist() -> None:
    assert [name for name in MODULES.values() if importlib.util.find_spec(name) is None] == []


def test_only_the_leading_head_migrates_postgresql(postgres_url: str) -> None:
    from seamarkd.coordinator.storage.postgres.connection import connect, run
    from seamarkd.coordinator.storage.postgres.database import PostgresDatabase
    from seamarkd.coordinator.storage.postgres.schema import GET_VERSION

    fill_postgres(postgres_url, OF_0_7_0)
    lead(postgres_url, 2)
    with pytest.raises(LostLeadershipError):
        PostgresDatabase(postgres_url, 1)
    with closing(connect(postgres_url)) as connection:
        assert run(connection, GET_VERSION) == [(1,)]


KILLED_WHILE_MIGRATING = """
import os, signal, sqlite3, sys
from seamarkd.coordinator.storage.migrations.tables import migrate

connection = sqlite3.connect(sys.argv[1], isolation_level=None)
connection.execute("PRAGMA journal_mode = WAL")
connection.execute("PRAGMA cache_size = 1")  # The changed pages reach the disk before the commit.
connection.set_trace_callback(lambda text: text == "COMMIT" and os.kill(os.getpid(), signal.SIGKILL))
migrate(connection)
"""


def test_a_migration_that_is_killed_leaves_the_old_data_for_the_next_one(tmp_path: Path) -> None:
    path = copied(OF_0_7_0, tmp_path)
    killed = subprocess.run([sys.executable, "-c", KILLED_WHILE_MIGRATING, path], check=False)
    assert killed.returncode == -signal.SIGKILL
    assert Path(f"{path}-wal").stat().st_size > 0
    original = sqlite3.connect(f"{OF_0_7_0.as_uri()}?immutable=1", uri=True)
    with closing(original), closing(sqlite3.connect(path)) as connection:
        assert version_of(connection) == 2
        assert list(connection.iterdump()) == list(original.iterdump())
    with Database(path) as database, open_read_only(OF_0_7_0, copy=True) as undisturbed:
        assert database.jobs() == undisturbed.jobs()
        assert database.incidents("wrapped") == undisturbed.incidents("wrapped")


def test_a_newer_schema_is_refused_by_the_readers_too(tmp_path: Path) -> None:
    path = copied(OF_0_7_0, tmp_path)
    with closing(sqlite3.connect(path)) as connection:
        connection.execute(f"PRAGMA user_version = {SCHEMA_VERSION + 1}")
    with pytest.raises(DatabaseFileError, match="has schema version 4, this Seamark writes 3: start the Seamark that"):
        job_copies.record_in(path, "queued")


def test_no_file_keeps_the_environments_that_0_1_0_has_left(tmp_path: Path) -> None:
    path = copied(OF_0_1_0, tmp_path)
    secret = "hunter2-" * 1_000
    with closing(sqlite3.connect(path, isolation_level=None)) as connection:
        connection.execute("PRAGMA secure_delete = OFF")
        (stored,) = connection.execute("SELECT record FROM jobs WHERE name = 'done'").fetchone()
        job = json.loads(stored)
        job["spec"]["env"] = {"TOKEN": secret}
        for name in ("done", "deleted", "deleted too"):
            connection.execute("INSERT OR REPLACE INTO jobs VALUES (?, ?)", (name, json.dumps(job).encode()))
        connection.execute("DELETE FROM jobs WHERE name LIKE 'deleted%'")
    shutil.copyfile(path, f"{path}.backup-1")
    with Database(path) as database:
        assert [file.name for file in tmp_path.iterdir() if b"hunter2" in file.read_bytes()] == [
            f"{path.name}.backup-1"
        ]
        database.back_up()
        assert not any(b"hunter2" in file.read_bytes() for file in tmp_path.iterdir())
        assert {job.spec.name: job.state for job in database.jobs()} == {
            "done": "SUCCEEDED",
            "half": "PENDING",
            "trained": "SUCCEEDED",
        }


def test_the_books_of_0_2_0_are_adopted_with_their_finished_shards(open_store: OpenStore, tmp_path: Path) -> None:
    copy = copied(BOOKS_OF_0_2_0, tmp_path)
    with closing(sqlite3.connect(f"{copy.as_uri()}?immutable=1", uri=True)) as file:
        finished = file.execute("SELECT shard, lease_id FROM shards WHERE state = 2 ORDER BY shard").fetchall()
    assert finished
    found = job_copies.record_in(copy, "infer")
    with open_store() as store:
        store.adopt(copy, found, 0.0)
        assert store.job("infer") == found
        (dataset,) = store.shards("infer").datasets
        assert sorted(dataset.done) == finished


def test_the_history_of_0_7_0_gets_its_fields_once(tmp_path: Path) -> None:
    (job,) = job_history.read(Mount(str(RELEASED / "0.7.0/history")))
    hang = job.incidents[0].failures[0]
    assert (hang.cause.code, hang.awaited) == (cause_codes.JOB_HANG, (1,))
    # The text of a later job is never searched.
    failure = replace(hang, cause=replace(hang.cause, code="", text="no rank makes progress\nrank 0 is waited for"))
    later = replace(job, incidents=[replace(job.incidents[0], failures=[failure])])
    job_history.write(Mount(str(tmp_path)), later)
    assert job_history.read(Mount(str(tmp_path))) == [later]


@pytest.mark.parametrize("release", ["0.5.0", "0.6.0"])
def test_the_histories_of_earlier_releases_are_read(release: str) -> None:
    (job,) = job_history.read(Mount(str(RELEASED / release / "stored/auto-resume-loop/_seamark.jobs")))
    assert job.is_preempted


# --- records without codes, as the releases up to 0.6.0 wrote them ------------------------------------------


def upgraded(*, change: Callable[[dict[str, Any]], None] | None = None, **fields: Any) -> tuple[JobRecord, Incident]:
    """Migrates a job with these fields and one incident, which ``change`` has changed."""
    stored_incident = json.loads(to_json(incident(1)))
    if change is not None:
        change(stored_incident)
    stored_job = json.loads(to_json(record())) | fields
    job, incidents = upgraded_job(json.dumps(stored_job).encode(), [json.dumps(stored_incident).encode()])
    return from_json(job, JobRecord), from_json(incidents[1], Incident)


def stored_failure(kind: str, text: str, detector: str = "canary") -> dict[str, Any]:
    failure = messages.Failure("lost", "job/1", "i", 1, "n", 0, messages.Cause(kind, text=text), 0, 0, 0, detector)
    return json.loads(to_json(failure))


@pytest.mark.parametrize(
    ("kind", "text", "code"),
    [
        ("node", "node a is gone", cause_codes.ONLY_SILENT),
        ("node", "node a is gone: its host refuses connections", cause_codes.OTHER),
        ("injected", "drill: rank 1 was killed on purpose after 3 steps", cause_codes.DRILL),
        ("signal", "killed by SIGKILL, because its host had no memory left", cause_codes.NO_MEMORY),
        ("exit", "exited with code 1: RuntimeError: [gloo/transport] Connection reset by peer", cause_codes.PEER_GONE),
        ("exit", f"exited with code 1: {OUTAGE}", cause_codes.NO_BUCKET),
        ("exit", "exited with code 7", cause_codes.OTHER),
        ("exception", "seamark.snapshots.verdicts.BadStep: step 3", cause_codes.BAD_STEP),
        ("exception", "ValueError: seamark.snapshots.verdicts.BadStep: step 3", cause_codes.OTHER),
        ("exception", "seamark.inprocess.exceptions.StoreUnreachableError: no answer", cause_codes.NO_STORE),
    ],
)
def test_a_cause_gets_the_code_that_its_text_implies(kind: str, text: str, code: str) -> None:
    _, found = upgraded(change=lambda one: one.update(failures=[stored_failure(kind, text)]))
    assert found.failures[0].cause.code == code


@pytest.mark.parametrize(("detector", "kind"), [("the coordinator", "restart"), ("lighthouse", "joined")])
def test_a_restart_by_the_coordinator_gets_its_own_kind(detector: str, kind: str) -> None:
    job, _ = upgraded(interruption=stored_failure("joined", "why", detector))
    assert job.interruption.cause.kind == kind


@pytest.mark.parametrize(
    ("state", "fields", "outcome"),
    [
        ("FAILED", {}, messages.ENDED_THE_JOB),
        ("RUNNING", {}, messages.UNDECIDED),
        ("RUNNING", {"ended_generation": 0}, messages.ALL_RESTARTED),
        ("RUNNING", {"started": {"job/1": 1.0}}, messages.REPLACED),
        ("RUNNING", {"next_iteration": 1}, messages.CONTINUED_WITHOUT),
    ],
)
def test_an_incident_gets_its_outcome(state: str, fields: dict[str, Any], outcome: str) -> None:
    undecided = {"failures": [stored_failure("signal", "killed")], "next_iteration": -1, "stamps": {}, "members": []}
    _, found = upgraded(state=state, change=lambda one: one.update(undecided | fields))
    assert found.outcome == outcome


@pytest.mark.parametrize(
    ("state", "result", "code", "options"),
    [
        ("FAILED", "too few hosts have joined within 600 s", messages.HOSTS_MISSING, ()),
        ("FAILED", f"rank 0 exited with code 1: {OUTAGE}", messages.BUCKET_UNREACHABLE, ()),
        ("FAILED", "rank 0 exited with code 1: ValueError: the bucket is unreachable", messages.OTHER_END, ()),
        ("ABORTED", f"it is another run{OPTIONS}", messages.REFUSED, ("--resume-from", "my runs")),
        ("ABORTED", f"it is another run{OPTIONS[:-3]}", messages.REFUSED, ()),
        ("ABORTED", "--stop-if-different has stopped the job", messages.STOPPED_AS_DIFFERENT, ()),
        ("CANCELLED", "stopped: Ctrl-C", messages.INTERRUPTED_BY_USER, ()),
    ],
)
def test_a_result_gets_its_code_and_options(state: str, result: str, code: str, options: tuple[str, ...]) -> None:
    job, _ = upgraded(state=state, result=result)
    assert (job.end_code, job.end_options) == (code, options)


def test_notes_get_their_codes_and_options() -> None:
    text = f"not protected: it may be another run{OPTIONS}"
    job, _ = upgraded(notes=["look", text])
    assert job.coded_notes == [Note(text, messages.NOT_PROTECTED, ("--resume-from", "my runs"))]


def test_an_idle_timeout_of_none_still_turns_off_all_three_timeouts() -> None:
    spec = json.loads(to_json(record().spec)) | {"env": {"SEAMARK_IDLE_TIMEOUT": "none"}}
    job, _ = upgraded(spec=spec)
    assert job.spec.env == {f"SEAMARK_{name}_TIMEOUT": "none" for name in ("DEADLOCK", "WAIT", "STEP")}


def test_the_run_of_a_command_keeps_the_name_that_0_7_0_gave_it() -> None:
    """The history finds the earlier jobs of a run by this name, which is a checksum of the renamed module too."""
    assert names.identity_of([PROGRAM, "bash", "t.sh", "-x"], {}) == "_seamark-2043b5f2"
