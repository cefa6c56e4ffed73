"""The restart after a drill counts as no failure, on a simulated clock."""

from __future__ import annotations

import signal
from typing import Any

import msgspec
import pytest

from seamark._base.environment import DRILL, DrillStage
from seamark._protocol.messages import DrillReport, RankReport, WorkerExited
from seamarkd.common.detectors import is_planned
from seamarkd.coordinator.model.failures.drill import ENDED_FIRST
from seamarkd.coordinator.model.jobs.record import JobRecord, record, restored
from support.coordinator_bench import Bench


def started(**changes: Any) -> Bench:
    bench = Bench(**{"max_restarts": 0, "env": {DRILL: DrillStage.ASKED.value}} | changes)
    bench.run(wrapped=False)
    return bench


def report(bench: Bench, rank: int, drill: DrillReport) -> None:
    process = bench.job.processes[f"job/{rank}"]
    bench.send(RankReport("job", f"job/{rank}", process.incarnation, drill))


def end(bench: Bench, rank: int, status: int) -> None:
    who = "job", bench.job.generation, f"job/{rank}", bench.job.processes[f"job/{rank}"].incarnation
    bench.send(WorkerExited(0, *who, status, False, False, False, "", "/log", [], 0))


def stage(bench: Bench) -> str:
    return bench.core.cluster.roster(bench.now, bench.job).spec.env[DRILL]


@pytest.mark.parametrize("policy", ["replace", "any-failed", "min-healthy"])
@pytest.mark.parametrize("exits", [[(1, -signal.SIGKILL)], [(0, -signal.SIGABRT), (1, -signal.SIGKILL)]])
def test_a_drill_is_a_planned_restart_without_a_charge(policy: str, exits: list[tuple[int, int]]) -> None:
    bench = started(policy=policy)
    job, counts = bench.job, bench.core.cluster.counts
    assert stage(bench) == DrillStage.DUE
    report(bench, 1, DrillReport(1, 11))
    for rank, status in exits:
        end(bench, rank, status)
    bench.all_stopped()

    assert (job.state, job.generation, job.restart.budget.spent, job.restart.progress.faults) == ("STARTING", 1, [], [])
    ((failure,),) = (incident.failures for incident in job.incidents.incidents)
    assert is_planned(failure)
    assert (failure.rank, failure.cause.text) == (1, "drill: rank 1 was killed on purpose after 11 steps")
    assert not any(counts.faults.values())
    assert stage(bench) == DrillStage.RESUMED


def test_a_kill_after_the_drill_is_a_failure() -> None:
    bench = started(max_restarts=1)
    report(bench, 1, DrillReport(1, 11))
    for _ in range(2):
        end(bench, 1, -signal.SIGKILL)
        bench.all_stopped()
        bench.now += 5.0
        bench.core.tick(bench.now)
        bench.start_workers()
    assert [incident.failures[0].cause.kind for incident in bench.job.incidents.incidents] == ["injected", "signal"]
    assert (bench.job.restart.budget.remaining, stage(bench)) == (0, DrillStage.OVER)


def test_a_rank_withdraws_a_report_that_was_not_answered() -> None:
    bench = started()
    report(bench, 1, DrillReport(1, 11))
    report(bench, 1, DrillReport(0, 11, "the agent has not answered"))
    end(bench, 1, -signal.SIGKILL)
    bench.all_stopped()
    assert (bench.job.state, bench.job.texts.notes) == (
        "FAILED",
        ["there is no drill, because the agent has not answered"],
    )


def test_a_peer_does_not_call_off_a_drill_that_has_begun() -> None:
    bench = started()
    report(bench, 1, DrillReport(1, 11))
    report(bench, 0, DrillReport(0, 0, "the run is not protected"))
    end(bench, 1, -signal.SIGKILL)
    assert (bench.job.state, bench.job.texts.notes) == ("RESTARTING", [])


def test_a_job_that_ends_first_says_so() -> None:
    bench = started()
    end(bench, 0, 1)
    bench.all_stopped()
    assert bench.job.texts.notes == [ENDED_FIRST]


def test_the_next_coordinator_knows_of_the_drill() -> None:
    bench = started()
    report(bench, 1, DrillReport(1, 11))
    stored = msgspec.json.decode(msgspec.json.encode(record(bench.job)), type=JobRecord)
    assert restored(bench.now, stored, []).restart.drill == bench.job.restart.drill
