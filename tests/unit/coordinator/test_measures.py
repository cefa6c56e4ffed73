"""The values of the metrics follow from the state of the daemons, and their number is limited."""

from __future__ import annotations

import os
from pathlib import Path

import pytest
from msgspec.structs import replace

from seamark._protocol.messages import (
    Beat,
    Cause,
    Dataset,
    Failure,
    FailureEvent,
    LeaseShard,
    Member,
    NodeHello,
    OpenShards,
    Stamps,
    SubmitJob,
    Timeline,
)
from seamarkd.agent.measures import measure as measure_agent
from seamarkd.agent.rules.state import Job, Node, ProcessId, Worker
from seamarkd.common.detectors import MISSED_HEARTBEATS
from seamarkd.coordinator.core import Coordinator
from seamarkd.coordinator.measures import measure as measure_coordinator
from seamarkd.coordinator.model.jobs.job import Process
from seamarkd.coordinator.model.jobs.record import record, restored
from seamarkd.lighthouse.core import Lighthouse
from seamarkd.lighthouse.measures import measure as measure_lighthouse
from seamarkd.metrics.catalogue import AGENT, COORDINATOR, JOBS_SHOWN, LIGHTHOUSE, NODES_SHOWN, Metric
from seamarkd.metrics.reading import Distribution, Reading
from support.coordinator_bench import WORLD, Bench
from support.job_specs import job_spec

OF_THE_SHELL = {"seamark_rejected_messages_total", "seamark_timer_lateness_seconds"}


def names(metrics: tuple[Metric, ...]) -> set[str]:
    return {metric.name for metric in metrics} - OF_THE_SHELL


def read(bench: Bench) -> Reading:
    bench.core.tick(bench.now)
    return measure_coordinator(bench.core, bench.now)


def count(reading: Reading, name: str) -> int:
    found = reading[name]
    assert isinstance(found, Distribution)
    return sum(found.counts)


def failure(
    cause: str, *, rank: int = 1, node: str = "n0", communication: bool = False, detector: str = "agent"
) -> Failure:
    kind = "faulted" if cause == "exception" else "lost"
    about = Cause(cause, text="why", communication=communication)  # type: ignore[arg-type]
    return Failure(kind, f"job/{rank}", f"g0r{rank}", rank, node, 0, about, -1.0, 5.0, 5.1, detector)


def test_each_daemon_has_the_metrics_of_the_catalogue() -> None:
    assert measure_lighthouse(Lighthouse(1), 0.0).keys() == names(LIGHTHOUSE)
    assert read(Bench()).keys() == names(COORDINATOR)
    assert measure_agent(Node("n", str), 8, {})().keys() == names(AGENT)


def test_a_job_is_first_in_the_queue_and_then_runs() -> None:
    bench = Bench(nodes=0)
    bench.now = 7.0
    waiting = read(bench)
    assert waiting["seamark_jobs"] == {"pending": 1, "starting": 0, "running": 0, "restarting": 0, "stopping": 0}
    assert waiting["seamark_oldest_pending_job_seconds"] == 7.0
    assert waiting["seamark_wanted_ranks"] == 0
    bench.hello()
    bench.core.tick(bench.now)
    bench.run()
    running = read(bench)
    assert running["seamark_oldest_pending_job_seconds"] == 0.0
    assert running["seamark_wanted_ranks"] == running["seamark_running_ranks"] == running["seamark_used_slots"] == WORLD
    assert running["seamark_slots"] == 8
    assert running["seamark_job_running_ranks"] == {"job": WORLD}
    bench.job.processes["job/1"].alive = False
    assert read(bench)["seamark_job_running_ranks"] == {"job": WORLD - 1}
    assert read(bench)["seamark_job_wanted_ranks"] == {"job": WORLD}


def test_a_job_that_has_run_waits_since_its_return_to_the_queue() -> None:
    bench = Bench(policy="any-failed")
    bench.run(wrapped=False)
    bench.now = 90_000.0
    bench.hello(slots=0)
    bench.exit(1, 1)
    bench.all_stopped()
    assert bench.job.state == "PENDING"
    bench.now += 5.0
    assert measure_coordinator(bench.core, bench.now)["seamark_oldest_pending_job_seconds"] == 5.0
    again = restored(bench.now, record(bench.job), [])
    assert again.places.queued_since == bench.now, "after a restart of the coordinator"


def test_a_silent_node_is_a_problem_with_a_time() -> None:
    bench = Bench(nodes=4)
    bench.core.cluster.unix_offset = 1_000.0
    read(bench)
    for second in range(1, 12):
        bench.now = float(second)
        for node in range(1, 4):
            bench.send(Beat(f"n{node}", "i", second))
        reading = read(bench)
    others = ("draining", "drained", "unhealthy", "quarantined", "left")
    assert reading["seamark_nodes"] == {"up": 3, "lost": 1} | dict.fromkeys(others, 0)
    assert reading["seamark_node_problem_timestamp_seconds"] == {("n0", "lost"): 1_000.0}


def test_a_fault_counts_once_and_its_consequences_do_not() -> None:
    bench = Bench()
    bench.run()
    bench.job.iteration = 0
    failures = [
        failure("signal"),
        failure("exception", rank=0, communication=True),
        failure("exit", rank=6),
        failure("node", rank=2, detector=MISSED_HEARTBEATS),
        failure("node", rank=3, detector=MISSED_HEARTBEATS),
        failure("node", rank=5, node="n1", detector="drain"),
        failure("joined", rank=4),
    ]
    for sequence, reported in enumerate(failures, 1):
        bench.core.cluster.counts.failed(_incident(bench, reported, sequence), reported)
        if reported.cause.kind == "exit":
            bench.job.incidents.restarted(0)
    faults = read(bench)["seamark_faults_total"]
    assert isinstance(faults, dict)
    assert {cause: number for cause, number in faults.items() if number} == {"signal": 1, "node": 1}
    assert "exception" in faults, "a counter begins with 0, so that Prometheus sees its first rise"


def _incident(bench: Bench, reported: Failure, sequence: int):  # type: ignore[no-untyped-def]
    bench.job.incidents.failed(FailureEvent("job", "ranks", 1, sequence, reported))
    return bench.job.incidents.incidents[-1]


@pytest.mark.parametrize(("cause", "counted"), [("signal", 1), ("joined", 0)])
def test_a_recovery_counts_when_the_last_rank_has_told_its_times(cause: str, counted: int) -> None:
    bench = Bench()
    bench.run()
    _incident(bench, failure(cause), 1)
    members = [Member(f"job/{rank}", f"g0r{rank}", rank, "n0", rank) for rank in range(WORLD)]
    (incident,) = bench.job.incidents.incidents
    bench.job.incidents.incidents[0] = replace(incident, members=members, next_iteration=1, quorum_at=5.2)
    for rank in range(WORLD):
        assert count(read(bench), "seamark_recovery_seconds") == 0
        bench.send(Timeline("job", f"job/{rank}", f"g0r{rank}", 0, 1, Stamps(told=5.1, answered=5.2, first_step=5.6)))
    found = read(bench)["seamark_recovery_seconds"]
    assert isinstance(found, Distribution)
    assert (sum(found.counts), found.total) == (counted, pytest.approx(0.6 * counted))


def test_restarts_and_endings_are_counted() -> None:
    bench = Bench()
    bench.run(wrapped=False)
    assert read(bench)["seamark_restarts_total"] == {"function": 0, "processes": 0}
    bench.exit(1, 1)
    bench.all_stopped()
    assert read(bench)["seamark_restarts_total"] == {"function": 0, "processes": 1}
    for _ in range(2):
        bench.start_workers()
        bench.exit(1, 1)
        bench.all_stopped()
    endings = read(bench)["seamark_ended_jobs_total"]
    assert endings == {"succeeded": 0, "failed": 1, "aborted": 0, "cancelled": 0}


def test_shards_are_counted_by_state() -> None:
    bench = Bench(independent=True)
    bench.run(wrapped=False)
    bench.job.processes["job/0"].node = "n0"
    who = ("job", "job/0", "g0r0#1", "inputs")
    bench.send(OpenShards(1, *who, Dataset("inputs", 10, 2)))
    bench.send(LeaseShard(2, *who))
    shards = measure_coordinator(bench.core, bench.now)["seamark_shards"]
    assert shards == {"pending": 4, "leased": 1, "done": 0, "quarantined": 0, "failed": 0}


def test_the_number_of_series_is_limited() -> None:
    core = Coordinator(1)
    for number in range(300):
        core.handle(0.0, b"%d" % number, NodeHello(f"n{number}", "i", "ipc:///a", 8, unhealthy="gpu: broken"))
    for number in range(300):
        core.handle(0.0, b"u", SubmitJob(1, job_spec(f"j{number}"), f"s{number}"))
        core.jobs[f"j{number}"].state = "RUNNING"
        core.jobs[f"j{number}"].processes = {"r": Process("i", 1, alive=True)}
    core.tick(1.0)
    reading = measure_coordinator(core, 1.0)
    per_job = reading["seamark_job_running_ranks"]
    problems = reading["seamark_node_problem_timestamp_seconds"]
    assert isinstance(per_job, dict)
    assert isinstance(problems, dict)
    assert (len(per_job), len(problems)) == (JOBS_SHOWN, NODES_SHOWN)
    assert reading["seamark_running_ranks"] == 300, "the sums have all jobs"
    series = sum(len(value) if isinstance(value, dict) else 1 for value in reading.values())
    assert series < 6 * JOBS_SHOWN + NODES_SHOWN + 70


def test_the_lighthouse_metrics_report_late_heartbeats() -> None:
    core = Lighthouse(1)
    for node in "ab":
        core.handle(0.0, node.encode(), NodeHello(node, "i", f"tcp://{node}:1", 8))
    core.handle(5.0, b"a", Beat("a", "i", 1))
    reading = measure_lighthouse(core, 5.05)
    assert reading["seamark_heartbeat_nodes"] == {"on_time": 1, "overdue": 1}
    assert reading["seamark_heartbeat_age_seconds"] == pytest.approx(5.05)


def test_the_agent_metrics_report_worker_memory_and_free_disk_space(tmp_path: Path) -> None:
    node = Node("n", str)
    node.jobs["job"] = job = Job("job", job_spec())
    job.workers["i0"] = Worker("job/0", "i0", 0, ProcessId(os.getpid(), 1))
    job.workers["i1"] = Worker("job/1", "i1", 0, ProcessId(2**22 + 1, 1))
    job.workers["i2"] = Worker("job/2", "i2", 0, ProcessId(os.getpid(), 1), status=1)
    reading = measure_agent(node, 8, {"log": tmp_path, "state": tmp_path / "none"})()
    assert reading["seamark_agent_workers"] == 2
    memory, free = (reading[f"seamark_agent_{name}"] for name in ("workers_resident_memory_bytes", "disk_free_bytes"))
    assert isinstance(memory, int)
    assert 1 << 20 < memory < 1 << 40
    assert isinstance(free, dict)
    assert list(free) == ["log"], "a directory that can't be read has no value"
