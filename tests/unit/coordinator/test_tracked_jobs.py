"""How the coordinator restarts a job that uses ``seamark.track`` without the wrapper."""

from __future__ import annotations

import pytest

from seamark._protocol.messages import (
    RANKS,
    Beat,
    Failure,
    FailureEvent,
    JobProgress,
    NodeHello,
    Reached,
    StopJob,
    StopWorkers,
    WorkerExited,
)
from seamarkd.common.worker_exits import exit_cause
from seamarkd.coordinator.model.cluster import STOP_GRACE
from support.coordinator_bench import Bench, lose_node, wide


def running(*, tracked: bool = True) -> Bench:
    bench = Bench(max_restarts=10)
    bench.run(wrapped=False)
    bench.send(JobProgress("job", {}, {}, tracked=tracked))
    return bench


def kill_after(bench: Bench, saved_step: int) -> None:
    """Only the survivor knows of the last snapshot, and it tells that after the restart has been decided."""
    bench.now += 0.3
    bench.send(Beat("n0", "i", 1))
    bench.exit(1, -9)
    if bench.job.state == "RESTARTING":
        bench.send(JobProgress("job", {}, {}, reached=Reached(call=1, steps=2, saved_step=saved_step), tracked=True))
    bench.all_stopped()


def test_fifty_kills_with_a_snapshot_in_between_all_restart_at_once() -> None:
    bench = running()
    for kill in range(1, 51):
        kill_after(bench, 2 * kill)
        assert (bench.job.state, bench.job.generation) == ("STARTING", kill)
        bench.start_workers()


def test_a_job_that_fails_at_the_same_step_is_delayed_and_given_up() -> None:
    bench, pauses = running(), 0
    while bench.job.state == "RUNNING" and bench.job.generation < 20:
        kill_after(bench, 7)
        if bench.job.restart.at:
            bench.now, pauses = bench.job.restart.at, pauses + 1
            bench.send(Beat("n0", "i", 1))
            bench.core.tick(bench.now)
        if bench.job.state == "STARTING":
            bench.start_workers()
    assert (bench.job.state, bench.job.generation) == ("FAILED", 10)
    assert pauses


@pytest.mark.parametrize(
    ("tracked", "status", "grace"),
    [(True, -9, 0.0), (True, 1, 0.0), (True, 143, STOP_GRACE), (True, -15, STOP_GRACE), (False, -9, STOP_GRACE)],
)
def test_only_a_fault_of_a_tracked_job_takes_the_grace_time_away(tracked: bool, status: int, grace: float) -> None:
    bench = running(tracked=tracked)
    bench.exit(1, status)
    assert [order.grace for order in bench.told(StopWorkers)] == [grace]


def test_a_crash_on_a_node_that_drains_leaves_the_grace_time() -> None:
    bench = running()
    bench.send(NodeHello("n0", "i", "ipc:///a", 8, draining="maintenance"))
    bench.exit(1, -9)
    assert [order.grace for order in bench.told(StopWorkers)] == [STOP_GRACE]


def test_a_stop_after_an_earlier_fault_leaves_the_grace_time() -> None:
    bench = running()
    kill_after(bench, 2)
    bench.start_workers()
    bench.send(StopJob(1, "job", "cancelled"), b"operator")
    assert [order.grace for order in bench.told(StopWorkers)] == [STOP_GRACE]


def test_a_restart_does_not_wait_for_a_node_that_is_lost_meanwhile() -> None:
    bench = wide(wrapped=False)
    bench.core.cluster.nodes["n1"].route = b"silent"
    bench.exit(0, 1)
    bench.all_stopped()
    assert bench.job.ranks.nodes_to_stop == {"n1"}
    lose_node(bench, "n1")
    bench.core.tick(bench.now)
    assert (bench.job.state, {slot.node for slot in bench.job.slots}) == ("STARTING", {"n0"})


@pytest.mark.parametrize(
    ("error", "tries", "blames_host"),
    [
        ("NameError: name 'evaluate' is not defined", 4, False),
        ("ConnectionRefusedError: no server", 11, False),
        ("RuntimeError: CUDA error: uncorrectable ECC error encountered", 11, True),
    ],
)
@pytest.mark.parametrize("saved", [18, 20])
def test_a_bug_is_tried_four_times_and_counts_against_no_host(error, tries, blames_host, saved) -> None:
    bench, tail = running(), ["Traceback (most recent call last):", error]
    job, cause = bench.job, exit_cause(1, tail)
    bench.core.tick(bench.now)
    while job.state == "RUNNING" and job.generation < 20:
        incarnation = job.processes["job/1"].incarnation
        # In every second try, another rank finishes the step in which this one fails.
        for more in (0, job.generation % 2):
            steps = more + (20 - saved if job.generation else 20)
            reached = Reached(call=1, steps=steps, saved_step=saved, finished=20 + more if steps else 0)
            bench.send(JobProgress("job", {}, {}, reached=reached))
        failure = Failure("lost", "job/1", incarnation, 1, "n0", -1, cause, 0.0, 0.0, 0.0, "exit status")
        bench.core.from_lighthouse(bench.now, FailureEvent("job", RANKS, 1, job.generation + 1, failure))
        bench.send(
            WorkerExited(0, "job", job.generation, "job/1", incarnation, 1, False, False, False, "", "/log", tail, 0)
        )
        bench.all_stopped()
        bench.now = max(bench.now, job.restart.at)
        bench.send(Beat("n0", "i", 1))
        bench.core.tick(bench.now)
        if job.state == "STARTING":
            bench.start_workers()
    assert job.generation + 1 == tries
    assert bool(bench.core.status(bench.now, 1).nodes[0].faults) == blames_host
