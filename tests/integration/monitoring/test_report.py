"""``seamark report`` after a job with known faults, while the coordinator is killed too."""

from __future__ import annotations

import json
import os
import signal
import time
from collections import Counter
from pathlib import Path
from typing import Any

import pytest

from seamarkd.views.accounts import CLASSES, UNKNOWN
from support.proofs import size
from support.standalone import Run, wait_for
from support.suite import Suite, suite

pytestmark = pytest.mark.suite

FAULTS = [
    (signal.SIGKILL, "SIGKILL"),
    (signal.SIGUSR1, "ValueError"),
    (signal.SIGRTMIN, "exit code 43"),
    (signal.SIGTERM, "SIGTERM"),
]
"""What each fault is, and its cause in the report."""
NUMBER = size(4, 20)
OPTIONS = ("--nnodes", "2", "--nproc-per-node", "2", "--max-restarts", "100")
RANKS = 4


@pytest.mark.proof
def test_known_faults_have_their_cause_and_host_and_all_seconds_add_up(tmp_path: Path) -> None:
    end = tmp_path / "end"
    arguments = ("--steps", "100000", "--every", "5", "--pause", "0.01", "--until", str(end))
    with suite(tmp_path / "s", agents=2, slots=2) as cluster:
        submitted = time.monotonic()
        run = cluster.run(tmp_path, *OPTIONS, arguments=arguments)
        wait_for("the job", lambda: cluster.status()["coordinator"]["jobs"])
        began = time.monotonic()
        expected = [_fail(cluster, run, number) for number in range(NUMBER)]
        last_step = run.wait_step(0, 0, NUMBER)["step"] + 20
        shortest = time.monotonic() - began
        end.write_text(str(last_step))
        assert run.finish() == 0, run.text()
        longest = time.monotonic() - submitted
        found = json.loads(cluster.command("report", "--json", "--by", "host"))
        table = cluster.command("report", COLUMNS="80")
    assert [(one["cause"], one["host"], one["rank"]) for one in found["faults"]] == expected
    spent = found["total"]["seconds"]
    assert set(spent) == set(CLASSES)
    assert min(spent.values()) >= 0
    assert shortest < sum(spent.values()) / RANKS + found["total"]["queued"] < longest
    assert sum(one["rank_seconds"] for one in found["faults"]) > 0
    assert found["faults"][-1]["steps"] >= 0, "the steps since the latest checkpoint are known"
    by_host = Counter(host or UNKNOWN for _, host, _ in expected)
    assert {one["name"]: one["faults"] for one in found["groups"]} == by_host
    assert max(map(len, table.splitlines())) <= 80, table


def _fail(cluster: Suite, run: Run, number: int) -> tuple[str, str, int]:
    """One fault; returns its cause, host and rank. The coordinator is killed after half of them."""
    number_of_signal, cause = FAULTS[number % len(FAULTS)]
    rank = number * 3 % RANKS
    resumed = run.wait_entered(rank, number, "resumed")["step"]
    # Each time after another number of steps: a function that always fails at the same one gets new processes.
    step = run.wait_step(rank, resumed + 5 + 2 * number, number)
    (member,) = [one for one in _members(cluster) if one["rank"] == rank]
    os.kill(step["pid"], number_of_signal)
    for other in range(RANKS):
        run.wait_entered(other, number + 1)
    if number == NUMBER // 2:
        cluster.kill("coordinator")
        cluster.wait_healthy()
    # An exception of the script is no fault of its host.
    return cause, "" if cause == "ValueError" else member["node"], rank


def _members(cluster: Suite) -> list[dict[str, Any]]:
    return list(cluster.status()["coordinator"]["members"]["job"])
