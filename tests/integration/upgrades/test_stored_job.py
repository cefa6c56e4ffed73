"""The database of release 0.1.0 with an unfinished job: the job goes on where it was, and each shard counts once."""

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
"""Where release 0.1.0 ran when it wrote the database."""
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


def ended(made: Suite) -> dict[str, str] | None:
    """The states of all jobs, once the last one has ended."""
    coordinator = made.status()["coordinator"]
    states = {job["job"]: job["state"] for job in coordinator["jobs"]} if coordinator else {}
    return states if states and ENDED.issuperset(states.values()) else None
