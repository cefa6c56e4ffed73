"""The head's disk is lost, and another host becomes the head from an older copy of its database."""

from __future__ import annotations

import contextlib
import shutil
import sqlite3
from pathlib import Path
from typing import Any

import pytest

from seamarkd.coordinator.handlers.adoption import ENDED_UNSEEN
from support.removal import remove_in_use
from support.standalone import Run, wait_for
from support.suite import Suite

pytestmark = pytest.mark.suite

HEAD = ("up", "--roles", "lighthouse,coordinator")
TWO_NODES = ("--nnodes", "2", "--nproc-per-node", "1")


def hosts(home: Path) -> tuple[Suite, Suite, Suite]:
    """The old head, the new one, and the nodes: each has directories of its own, and all have the same addresses and
    keys."""
    found = tuple(Suite(home / name, agents=2, slots=3, keys=name == "old") for name in ("old", "new", "n"))
    shared = ("_ADDRESS", "_EVENTS", "_KEYS")
    for one in found:
        one.env |= {name: value for name, value in found[0].env.items() if name.endswith(shared)}
        one.env["SEAMARK_COORDINATOR_COPIES"] = str(home / "share")
    return found  # type: ignore[return-value]


def copy_with(share: Path, epoch: int, jobs: set[str]) -> Path | None:
    """The newest copy, if this start of the coordinator has made it when these jobs ran."""
    for path in share.glob("*.newest.db"):
        with (
            contextlib.suppress(sqlite3.Error),
            sqlite3.connect(f"{path.as_uri()}?immutable=1", uri=True) as connection,
        ):
            epochs = [one for (one,) in connection.execute("SELECT epoch FROM starts")]
            if epochs == [epoch] and {name for (name,) in connection.execute("SELECT name FROM jobs")} == jobs:
                return path
    return None


def jobs_of(head: Suite) -> dict[str, Any]:
    coordinator = head.status()["coordinator"]
    return {job["job"]: job for job in coordinator["jobs"]} if coordinator else {}


@pytest.mark.timeout(400)
def test_jobs_go_on_under_a_new_head_from_a_copy_that_is_older_than_their_starts_and_ends(tmp_path: Path) -> None:
    old, new, nodes = hosts(tmp_path)
    share = tmp_path / "share"
    share.mkdir()
    with contextlib.ExitStack() as ending:

        def start(name: str, *options: str) -> Run:
            """A job that trains until it is told to end."""
            pace = ("--steps", "1000000", "--until", str(tmp_path / f"{name}-until"), "--pause", "0.5")
            run = nodes.run(tmp_path / name, *options, name=name, arguments=pace)
            ending.callback(run.close)
            run.wait_step(0, 3, 0)
            return run

        def finish(run: Run) -> None:
            (tmp_path / f"{run.name}-until").write_text("1")
            assert run.finish() == 0, run.text()

        ending.callback(nodes.end)
        ending.callback(old.end)
        old.command(*HEAD)
        nodes.command("up", "--roles", "agent", "--agents", "2")
        assert len(old.status()["coordinator"]["nodes"]) == 2, "up has waited until they are known"
        first, second = start("a"), start("b", *TWO_NODES)
        # A new coordinator makes a copy at once.
        old.command("restart", "coordinator")
        old.wait_healthy()
        epoch = old.status()["coordinator"]["epoch"]
        copy = tmp_path / "copy.db"
        shutil.copy(wait_for("a copy", lambda: copy_with(share, epoch, {"a", "b"})), copy)

        finish(first)
        third = start("c", *TWO_NODES)
        processes = [run.pid(rank) for run in (second, third) for rank in range(2)]
        old.kill_everything()
        remove_in_use(old.state)

        said = new.command("restore", str(copy))
        assert "jobs in the copy: 2; not ended: a, b" in said
        ending.callback(new.end)
        new.command(*HEAD)
        wait_for("both jobs", lambda: all(len(jobs_of(new).get(name, {}).get("pids", ())) == 2 for name in "bc"))
        wait_for("the end of the first job", lambda: jobs_of(new)["a"]["state"] == "FAILED")
        assert jobs_of(new)["a"]["result"].startswith(ENDED_UNSEEN)
        assert [run.pid(rank) for run in (second, third) for rank in range(2)] == processes, "no rank was touched"
        new.wait_healthy()

        for run in (second, third):
            run.kill(1)
            for rank in range(2):
                run.wait_entered(rank, 1)
        assert second.pid(0) == processes[0]
        assert third.pid(0) == processes[2]
        new.wait_healthy()
        for run in (second, third):
            finish(run)
        assert {name: job["state"] for name, job in jobs_of(new).items()} == {
            "a": "FAILED",
            "b": "SUCCEEDED",
            "c": "SUCCEEDED",
        }
