"""How the coordinator orders the last save of a job, and how long it waits for it."""

from __future__ import annotations

import pytest

from seamark._protocol.messages import Beat, JobProgress, NodeHello, StopJob, StopWorkers
from seamarkd.common.hardware_signs import UNCHECKED
from support.coordinator_bench import Bench


def running(*, tracked: bool = True) -> Bench:
    bench = Bench(max_restarts=10, env={"SEAMARK_SAVE_TIMEOUT": "100"})
    bench.send(NodeHello("n0", "i", "ipc:///a", 8, software="0.3.0"))
    bench.run(wrapped=False)
    bench.send(JobProgress("job", {}, {}, tracked=tracked))
    return bench


@pytest.mark.parametrize(("preempted", "grace"), [(True, 100.0), (False, 30.0)])
def test_sigterm_gives_the_jobs_time_to_save_unless_the_command_has_its_own(preempted: bool, grace: float) -> None:
    bench = running()
    bench.send(StopJob(2, "job", "SIGTERM", 30.0, preempted))
    assert [(order.grace, order.succeeded) for order in bench.told(StopWorkers)] == [(grace, False)]


def test_a_job_that_has_succeeded_needs_no_last_save() -> None:
    bench = running()
    for slot in bench.job.slots:
        bench.exit(slot.rank, 0, completed=True)
    assert [order.succeeded for order in bench.told(StopWorkers)] == [True]


def test_the_last_save_of_a_job_that_is_ending_can_be_skipped() -> None:
    bench = running()
    bench.send(StopJob(2, "job", "first"))
    bench.send(StopJob(3, "job", "second", no_save=True))
    assert [(order.request, order.no_save) for order in bench.told(StopWorkers)] == [(bench.job.ranks.request, True)]
    assert bench.job.ending.result == "stopped: first"


@pytest.mark.parametrize(
    ("tracked", "after", "state"), [(True, 125, "STOPPING"), (True, 1140, "CANCELLED"), (False, 21, "CANCELLED")]
)
def test_only_a_job_with_snapshots_waits_longer_for_its_nodes(tracked: bool, after: int, state: str) -> None:
    bench = running(tracked=tracked)
    bench.send(StopJob(2, "job", "enough"))
    for _ in range(after):
        bench.now += 1
        bench.send(Beat("n0", "i", 1))
        bench.core.tick(bench.now)
    assert bench.job.state == state


def restart_on_unhealthy_node(problem: str, *, standalone: bool) -> Bench:
    bench = running()
    bench.core.cluster.standalone = standalone
    bench.send(NodeHello("n0", "i", "ipc:///a", 8, unhealthy=problem))
    bench.exit(1, -9)
    bench.all_stopped()
    return bench


def test_a_waiting_job_ends_only_after_its_former_nodes_have_saved() -> None:
    bench = restart_on_unhealthy_node("shm: full", standalone=False)
    assert bench.job.state == "PENDING"
    bench.send(StopJob(2, "job", "enough"))
    assert [order.request for order in bench.told(StopWorkers)] == [bench.job.ranks.request]
    assert bench.job.state == "STOPPING"
    bench.all_stopped()
    assert bench.job.state == "CANCELLED"


@pytest.mark.parametrize(("problem", "state"), [("shm: full", "FAILED"), (UNCHECKED, "PENDING")])
def test_a_standalone_job_waits_for_its_checks_but_not_for_a_repair(problem: str, state: str) -> None:
    bench = restart_on_unhealthy_node(problem, standalone=True)
    bench.all_stopped()
    assert bench.job.state == state
