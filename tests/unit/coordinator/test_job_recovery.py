"""Jobs continue after a restart of the coordinator, missed events, and a shutdown of its host."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from seamark._protocol.messages import (
    RANKS,
    Acknowledged,
    Cause,
    EventBeat,
    Failure,
    FailureEvent,
    JobStatus,
    PrepareJob,
    QuorumEvent,
    Refused,
    Roster,
    Snapshot,
    SnapshotRequest,
    StopJob,
    StopWorkers,
    SubmitJob,
    WorkerExited,
    WorkerStarted,
)
from seamarkd.common.effects import Send
from seamarkd.coordinator.model.effects import Persist
from support.coordinator_bench import (
    WORLD,
    Bench,
    lost_node,
    restarted,
    spec,
    to_the_lighthouse,
)


def test_a_running_job_is_announced_again_and_no_worker_is_touched() -> None:
    bench = Bench()
    bench.run()
    before = bench.job
    restarted(bench)
    assert (bench.job.state, bench.job.generation) == ("RUNNING", before.generation)
    (roster,) = to_the_lighthouse(bench.core.from_lighthouse(0.0, EventBeat(7, {}, {})), Roster)
    assert roster.running
    bench.hello()
    assert bench.told(StopWorkers) == []
    for rank in range(WORLD):
        bench.send(WorkerStarted(0, "job", 0, f"job/{rank}", f"g0r{rank}", 100 + rank, 0.0, ""))
    assert (bench.job.texts.sentence, len(bench.job.processes)) == ("runs", WORLD)


@pytest.mark.parametrize("heard", [False, True])
def test_an_exit_is_acknowledged_once_it_is_durable_and_charged_once(heard: bool) -> None:
    bench = Bench()
    bench.run()
    exited = WorkerExited(9, "job", 0, "job/1", "g0r1", -9, True, False, False, "g0r1b", "", [], 1)
    if heard:
        kinds = [type(effect) for effect in bench.send(exited) if isinstance(effect, Persist | Send)]
        assert kinds == [Persist, Send]
        restarted(bench)
        bench.hello()
    bench.send(exited)
    assert bench.told(Acknowledged) == [Acknowledged(9)]
    assert (bench.job.process_restarts, bench.job.restart.budget.remaining) == (1, 1)


def test_finished_ranks_stay_finished() -> None:
    bench = Bench()
    bench.run()
    bench.exit(0, 0, completed=True)
    restarted(bench)
    bench.hello()
    bench.send(WorkerExited(0, "job", 0, "job/1", "g0r1", 0, True, True, False, "", "", [], 0))
    bench.all_stopped()
    assert bench.job.state == "SUCCEEDED"


@pytest.mark.parametrize("state", ["STARTING", "RESTARTING", "STOPPING"])
def test_a_restarted_coordinator_continues_a_start_restart_or_stop(state: str) -> None:
    bench = Bench(policy="any-failed")
    if state != "STARTING":
        bench.run(wrapped=False)
        if state == "RESTARTING":
            bench.exit(1, 1)
        else:
            bench.send(StopJob(5, "job", "Ctrl-C"), b"operator")
    assert bench.job.state == state
    restarted(bench)
    bench.hello()
    if state == "STARTING":
        assert bench.told(PrepareJob)[0].request == bench.job.ranks.request
        return
    (order,) = bench.told(StopWorkers)
    assert order.final is (state == "STOPPING")
    bench.all_stopped()
    assert bench.job.state == ("CANCELLED" if state == "STOPPING" else "STARTING")


def test_a_node_that_never_comes_back_does_not_keep_a_job_from_ending() -> None:
    bench = Bench()
    bench.run()
    bench.send(StopJob(5, "job", "Ctrl-C"), b"operator")
    restarted(bench)
    bench.core.tick(bench.job.ranks.stop_deadline)
    assert bench.job.state == "CANCELLED"


def test_the_same_submission_is_the_same_job_even_when_it_has_ended() -> None:
    bench = Bench()
    bench.send(StopJob(5, "job", "Ctrl-C"), b"operator")
    bench.all_stopped()
    restarted(bench)
    bench.submit()
    assert [answer.state for answer in bench.told(JobStatus)] == ["CANCELLED"]
    bench.send(SubmitJob(1, bench.spec, "again"), b"operator")
    assert bench.job.state in ("PENDING", "STARTING")


def test_without_room_on_the_disk_new_jobs_are_refused_and_running_ones_go_on() -> None:
    bench = Bench()
    bench.run()
    bench.core.cluster.trouble = "the disk is full"
    bench.send(SubmitJob(1, spec(name="other"), "other"), b"operator")
    (refused,) = bench.told(Refused)
    assert (refused.code, "the disk is full" in refused.reason) == ("READ_ONLY", True)
    bench.exit(1, -9, replacement="new")
    assert bench.job.process_restarts == 1


@pytest.mark.parametrize("heard_live", [False, True])
def test_missed_events_are_learned_from_a_snapshot_and_applied_once(heard_live: bool) -> None:
    bench = Bench()
    bench.run()
    cause = Cause(kind="signal", status=9, text="killed")
    failure = Failure("lost", "job/1", "g0r1", 1, "n0", 0, cause, -1.0, 1.0, 1.0, "canary")
    events = [FailureEvent("job", "ranks", 1, 2, failure)]
    quorums = [
        QuorumEvent("job", "ranks", 1, 1, 1, 0, 0, 0, [], 0.5, -1, []),
        QuorumEvent("job", "ranks", 1, 3, 2, 0, 1, 1, [], 1.5, 0, []),
    ]
    if heard_live:
        assert to_the_lighthouse(bench.core.from_lighthouse(2.0, quorums[1]), SnapshotRequest)
    for _ in range(2):
        bench.core.from_lighthouse(2.0, Snapshot(1, "job", 1, 3, events, quorums, False, ""))
        assert (bench.job.iteration, bench.job.restarts) == (1, 1)
        assert [(incident.iteration, incident.next_iteration) for incident in bench.job.incidents.incidents] == [(0, 1)]
        restarted(bench)


def test_each_failure_of_a_plain_script_is_an_incident() -> None:
    bench = Bench(policy="any-failed", max_restarts=5)
    bench.run(wrapped=False)
    for generation, rank in enumerate((1, 0, 1)):
        failure = Failure(
            *("lost", f"job/{rank}", f"g{generation}r{rank}", rank, "n0", -1, Cause(kind="exit", status=1)),
            *(-1.0, 1.0, 1.0, "canary"),
        )
        bench.core.from_lighthouse(bench.now, FailureEvent("job", RANKS, 1, generation + 1, failure))
        bench.exit(rank, 1)
        bench.all_stopped()
        bench.start_workers()
    assert [incident.failures[0].rank for incident in bench.job.incidents.incidents] == [1, 0, 1]


def test_the_snapshot_of_an_ended_job_is_requested_once() -> None:
    bench = Bench()
    bench.run()
    bench.send(StopJob(5, "job", "Ctrl-C"), b"operator")
    bench.all_stopped()
    restarted(bench)
    beat = EventBeat(7, {"job": 3}, {})
    (asked,) = to_the_lighthouse(bench.core.from_lighthouse(0.0, beat), SnapshotRequest)
    snapshot = Snapshot(asked.request, "job", 7, 3, [], [], False, "")
    assert bench.core.from_lighthouse(0.0, snapshot) == []
    assert bench.core.from_lighthouse(0.0, beat) == []
    assert bench.job.state == "CANCELLED"


@pytest.mark.parametrize("missed", [False, True])
def test_events_of_an_earlier_job_with_the_same_name_do_not_affect_the_new_one(missed: bool) -> None:
    bench = Bench()
    bench.run()
    bench.send(StopJob(5, "job", "Ctrl-C"), b"operator")
    bench.all_stopped()
    bench.send(SubmitJob(1, bench.spec, "again"), b"operator")
    assert bench.job.state == "STARTING"
    late = lost_node("n0", 1, 1)
    bench.core.from_lighthouse(1.0, Snapshot(1, "job", 1, 1, [late], [], True, "") if missed else late)
    assert (bench.job.state, bench.job.ranks.completed, bench.job.incidents.count) == ("STARTING", False, 0)
    assert "n0" in bench.core.nodes


def test_a_coordinator_whose_host_goes_away_has_its_workers_save_and_the_next_one_goes_on() -> None:
    bench = Bench()
    bench.run()
    bench.said = bench.core.suspend(bench.now)
    (order,) = bench.told(StopWorkers)
    assert (order.final, order.grace) == (True, 30.0), "they have time for a checkpoint"
    assert bench.core.stopping
    refused = bench.send(SubmitJob(2, replace(bench.spec, name="other"), "two"), b"operator")
    assert bench.told(Refused, refused)[0].code == "READ_ONLY"
    bench.all_stopped()
    assert (bench.job.state, bench.core.stopping) == ("PENDING", False)
    bench.now += 60.0
    bench.hello()
    assert bench.told(PrepareJob) == [], "nobody is started by who leaves"
    generation, iteration = bench.job.generation, bench.job.iteration
    restarted(bench)
    bench.hello()
    assert bench.job.state == "STARTING"
    bench.run()
    assert (bench.job.state, bench.job.generation) == ("RUNNING", generation + 1)
    assert bench.job.iteration == max(iteration, 0)


def test_a_coordinator_killed_during_a_suspend_continues_the_stop_after_its_restart() -> None:
    bench = Bench()
    bench.run()
    bench.core.suspend(bench.now)
    restarted(bench)
    bench.hello()
    assert [order.final for order in bench.told(StopWorkers)] == [True]
    bench.all_stopped()
    assert bench.job.state == "STARTING", "it stays, and has a node"


def test_a_job_that_ends_while_its_host_goes_away_has_ended() -> None:
    bench = Bench()
    bench.run()
    bench.send(StopJob(5, "job", "Ctrl-C"), b"operator")
    bench.core.suspend(bench.now)
    bench.all_stopped()
    assert bench.job.state == "CANCELLED"
