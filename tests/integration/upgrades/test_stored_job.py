"""The unfinished jobs in the databases of earlier releases run to their end."""

from __future__ import annotations

import json
import shutil
import sqlite3
import sys
from contextlib import closing
from pathlib import Path

import pytest

from seamarkd.common.jobs import ENDED
from support.released import RELEASED
from support.standalone import wait_for
from support.suite import Suite

pytestmark = pytest.mark.suite

MADE_IN = "/srv/demo"
"""Where the releases ran when they wrote their databases."""
FILES, SHARDS, DONE = 40, 10, 4


def move(database: Path, home: Path) -> None:
    """Puts the jobs of the database into another directory, with today's interpreter."""
    moves = {f"{MADE_IN}/venv/bin/python": sys.executable, MADE_IN: str(home), '"--pause","3"': '"--pause","0"'}
    with closing(sqlite3.connect(database)) as connection, connection:
        for name, record in connection.execute("SELECT name, record FROM jobs").fetchall():
            text = record.decode()
            for before, after in moves.items():
                text = text.replace(before, after)
            connection.execute("UPDATE jobs SET record = ? WHERE name = ?", (text.encode(), name))


def test_an_unfinished_job_of_the_first_release_ends_with_all_shards_once(tmp_path: Path) -> None:
    home = tmp_path / "demo"
    (home / "inputs").mkdir(parents=True)
    for number in range(FILES):
        (home / "inputs" / f"f{number}.py").write_text(f"x = {number}\n")
    shutil.copy(RELEASED / "0.1.0/infer_shards.py", home)
    shutil.copytree(RELEASED / "0.1.0/out-half", home / "out-half")
    made = Suite(tmp_path / "s", agents=1)
    made.state.mkdir(parents=True, mode=0o700)
    shutil.copy(RELEASED / "0.1.0/coordinator.db", made.state)
    move(made.state / "coordinator.db", home)
    with closing(sqlite3.connect(made.state / "coordinator.db")) as connection:
        before = connection.execute(
            "SELECT shard, lease_id FROM shards JOIN datasets ON dataset = number WHERE job = 'half' AND state = 2"
        ).fetchall()
    assert len(before) == DONE
    try:
        made.up()
        jobs = wait_for("the job to end", lambda: ended(made), 90.0)
        assert jobs == {"done": "SUCCEEDED", "half": "SUCCEEDED", "trained": "SUCCEEDED"}, made.logs()
        (dataset,) = json.loads(made.command("manifest", "half"))["datasets"]
    finally:
        made.end()
    leases = {one["shard"]: one["lease_id"] for one in dataset["shards"]}
    assert [one["state"] for one in dataset["shards"]] == ["DONE"] * SHARDS
    assert leases.items() >= dict(before).items(), "what was done before is not done again"
    results = [json.loads((home / "out-half" / f"{shard}.{lease}.json").read_text()) for shard, lease in leases.items()]
    found = [name for result in results for name in result]
    assert sorted(found) == sorted(f"f{number}.py" for number in range(FILES)), "each file once"
    assert sorted(json.loads((home / "out-half" / "all.json").read_text())) == sorted(found)


def test_the_queued_and_the_kept_jobs_of_0_7_0_run(tmp_path: Path) -> None:
    home = tmp_path / "demo"
    home.mkdir()
    shutil.copy(RELEASED / "0.7.0/jobs.py", home)
    (home / "go").touch()
    made = Suite(tmp_path / "s", agents=1)
    made.state.mkdir(parents=True, mode=0o700)
    shutil.copy(RELEASED / "0.7.0/coordinator.db", made.state)
    move(made.state / "coordinator.db", home)
    try:
        made.up()
        jobs = wait_for("the jobs to end", lambda: ended(made), 90.0)
        assert [jobs[name] for name in ("kept", "queued", "queued-command")] == ["SUCCEEDED"] * 3, made.logs()
        statuses = {job["job"]: job for job in made.status()["coordinator"]["jobs"]}
        why = made.command("why", "wrapped")
    finally:
        made.end()
    done = {path.name for path in home.glob("*.done*")}
    assert done == {"waits.done.0", "waits.done.1", "trains.done.0", "trains.done.1", "command.done"}
    assert (statuses["queued"]["step"], statuses["queued"]["incidents"]) == (8, 0)
    assert statuses["kept"]["outcomes"] == {"all restarted": 1}
    assert "and is at jobs.py:43 in work\n     called from jobs.py:47 in <module>\n" in why


def ended(made: Suite) -> dict[str, str] | None:
    """The states of all jobs, once the last one has ended."""
    coordinator = made.status()["coordinator"]
    states = {job["job"]: job["state"] for job in coordinator["jobs"]} if coordinator else {}
    return states if states and ENDED.issuperset(states.values()) else None
