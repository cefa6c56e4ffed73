"""The coordinator: placement, generations, budgets, and the end of a job."""

from __future__ import annotations

from typing import Any

import msgspec
import pytest
from msgspec.structs import replace

from seamark.protocol.codec import decode, encode
from seamark.protocol.messages import (
    RANKS,
    AbortJob,
    Acknowledged,
    Beat,
    BeatAnswer,
    Cause,
    CompletedEvent,
    DecisionsRequest,
    DrainNode,
    EventBeat,
    Failure,
    FailureEvent,
    FollowJob,
    Incident,
    Incidents,
    IncidentsRequest,
    JobEnded,
    JobProgress,
    JobStatus,
    Joined,
    LeaseShard,
    Member,
    NodeHello,
    NodeLeft,
    NodeRefusals,
    PrepareFailed,
    PrepareJob,
    QuorumEvent,
    Refused,
    ReportFailure,
    Roster,
    SharedState,
    Snapshot,
    SnapshotRequest,
    Stamps,
    StopJob,
    StopWorkers,
    StoreLost,
    StoreReady,
    SubmitJob,
    Timeline,
    Whereabouts,
    WorkerExited,
    WorkerRegistered,
    WorkersStopped,
    WorkerStarted,
)
from seamarkd.common.detectors import NO_RANK_WORKS
from seamarkd.common.effects import Send
from seamarkd.common.worker_exits import NOT_STARTED, UNKNOWN_STATUS
from seamarkd.coordinator.core import Coordinator
from seamarkd.coordinator.handlers.nodes import SILENT_KEPT
from seamarkd.coordinator.handlers.user_requests import ENDED_KEPT
from seamarkd.coordinator.model.cluster import NODE_SILENT
from seamarkd.coordinator.model.effects import NotifyFollowers, Persist, ToLighthouse
from seamarkd.coordinator.model.job import record
from seamarkd.coordinator.model.placement import refusal
from support.coordinator_bench import (
    MOVED,
    STORE,
    WORLD,
    Bench,
    drains,
    lose_node,
    lost_node,
    places,
    restarted,
    rosters,
    spec,
    spread,
    start_all,
    to_the_lighthouse,
    wide,
)
from support.job_specs import job_spec


def test_a_job_is_durable_before_it_is_acknowledged() -> None:
    bench = Bench()
    effects = Bench.submit(bench)
    assert bench.told(JobStatus, effects), "the same submission again is answered the same way"
    fresh = Coordinator(1).handle(0.0, b"operator", SubmitJob(1, spec(), "once"))
    kinds = [type(effect) for effect in fresh]
    assert kinds.index(Persist) < kinds.index(Send)


def test_agents_get_the_roster_after_the_lighthouse_and_then_the_job_runs() -> None:
    bench = Bench()
    assert bench.told(PrepareJob)
    effects = bench.send(StoreReady(bench.job.request, "job", "127.0.0.1", 20000, STORE))
    (roster,) = [effect.message for effect in effects if isinstance(effect, ToLighthouse)]
    assert isinstance(roster, Roster)
    assert (roster.generation, roster.min_members, roster.allowance) == (0, WORLD, 2)
    assert bench.told(Roster) == [], "agents get the roster once the lighthouse has it"
    bench.start_workers()
    assert bench.job.state == "RUNNING"


def test_a_late_acknowledgement_of_a_repeated_roster_is_accepted() -> None:
    bench = Bench()
    effects = bench.send(StoreReady(bench.job.request, "job", "127.0.0.1", 20000, STORE))
    (first,) = to_the_lighthouse(effects, Roster)
    for _ in range(3):
        bench.now += 0.6
        (again,) = to_the_lighthouse(bench.core.tick(bench.now), Roster)
        assert again == first
    assert bench.told(Roster, bench.core.from_lighthouse(bench.now, Acknowledged(first.request)))
    bench.now += 0.6
    assert to_the_lighthouse(bench.core.tick(bench.now), Roster) == []


def test_a_store_that_is_reported_twice_starts_no_second_generation() -> None:
    """A node that introduces itself while it starts the store is asked again, and answers twice."""
    bench = Bench()
    bench.send(StoreReady(bench.job.request, "job", "127.0.0.1", 20000, STORE))
    assert bench.send(StoreReady(bench.job.request, "job", "127.0.0.1", 20000, STORE)) == []
    assert bench.job.generation == 0


def test_all_nodes_prepare_at_once_and_one_starts_the_store() -> None:
    bench = Bench(min_nodes=2, max_nodes=2)
    bench.hello("n1", 16)
    assert sorted(order.store for order in bench.told(PrepareJob)) == [False, True]
    first = bench.job.slots[0].node
    for node in ("n0", "n1"):
        bench.hello(node)
        assert [order.store for order in bench.told(PrepareJob)] == [node == first]


def test_a_prepare_failure_for_another_request_is_ignored() -> None:
    bench = Bench()
    bench.send(PrepareFailed(bench.job.request + 1, "job", "of another time"))
    assert bench.job.state == "STARTING"


def test_a_job_waits_for_a_node_with_enough_slots_and_says_so() -> None:
    bench = Bench(min_nodes=2, max_nodes=2)
    assert bench.job.state == "PENDING"
    assert "2 nodes with 2 free slots" in bench.job.sentence
    bench.hello("n1", 16)
    assert bench.job.state == "STARTING"


def test_a_job_that_waits_names_the_nodes_and_jobs_that_could_make_room() -> None:
    bench = Bench(nproc_per_node=2)
    bench.hello("small", 1)
    bench.send(NodeHello("drained", "i", "ipc:///a", 8, draining="driver update"))
    bench.send(NodeHello("drained and small", "i", "ipc:///a", 2, draining="driver update"))
    bench.send(NodeHello("sick", "i", "ipc:///a", 8, unhealthy="the GPU is hot"))
    bench.hello("gone")
    bench.core.history.lost(0.0, "gone", "job")
    del bench.core.nodes["gone"]
    bench.send(SubmitJob(2, spec(name="next", nproc_per_node=8), "next"), b"other")
    waits = (
        "waits for 1 node with 8 free slots; free now: 6 on n0, 1 on small; out of use: "
        "drained (drains: driver update), gone (lost), sick (unhealthy: the GPU is hot); "
        "lacks 2 slots on n0, used by job (2)"
    )
    assert bench.core.jobs["next"].sentence == waits
    (shown,) = (listed for listed in bench.core.status(0.0, 1).jobs if listed.job == "next")
    assert shown.sentence == waits
    bench.hello("drained")
    assert bench.core.jobs["next"].state == "STARTING"


def test_a_dead_process_is_not_shown_on_the_node_that_its_rank_moves_to() -> None:
    bench = Bench()
    bench.run()
    first, second = (bench.job.processes[f"job/{rank}"] for rank in range(WORLD))
    first.node = second.node = "gone"
    second.alive = False
    shown = [(member.node, member.pid, member.alive) for member in bench.core.status(0.0, 1).members["job"]]
    assert shown == [("gone", 100, True), ("n0", 0, False)]


def test_the_end_of_a_job_makes_room_for_the_next() -> None:
    bench = Bench(nproc_per_node=8)
    bench.send(SubmitJob(2, spec(name="next", nproc_per_node=8), "next"), b"other")
    assert bench.core.jobs["next"].state == "PENDING"
    bench.send(StopJob(5, "job", "Ctrl-C"), b"operator")
    bench.all_stopped()
    assert bench.core.jobs["next"].state == "STARTING"


def test_a_job_that_no_node_can_ever_hold_is_refused() -> None:
    core = Coordinator(1)
    core.handle(0.0, b"node", NodeHello("n0", "i", "ipc:///a", 4))
    (effect,) = core.handle(0.0, b"operator", SubmitJob(1, spec(nproc_per_node=5), "once"))
    assert isinstance(effect, Send)
    assert isinstance(effect.message, Refused)
    assert effect.message.code == "NO_SLOTS"
    assert "n0 4" in effect.message.reason


def test_a_name_is_taken_while_its_job_lives() -> None:
    bench = Bench()
    bench.send(SubmitJob(2, spec(argv=["other.py"]), "twice"), b"other")
    (refused,) = bench.told(Refused)
    assert refused.code == "NAME_TAKEN"


def test_reusing_a_job_name_gives_a_notice_that_the_previous_run_is_forgotten() -> None:
    bench = Bench()
    bench.run()
    assert bench.told(JobStatus, bench.submit())[0].notice == ""
    for rank in range(WORLD):
        bench.exit(rank, 0, completed=True)
    bench.all_stopped()
    (status,) = bench.told(JobStatus, bench.send(SubmitJob(2, bench.spec, "again"), b"operator"))
    assert status.notice.startswith("this run replaces the previous one of its name (succeeded)")
    assert (status.datasets, status.incidents) == ([], 0)


def test_an_invalid_job_is_refused_at_once() -> None:
    effects = Coordinator(1).handle(0.0, b"o", SubmitJob(1, spec(min_nodes=3, max_nodes=2), "once"))
    (effect,) = effects
    assert isinstance(effect, Send)
    assert isinstance(effect.message, Refused)


def test_a_replaced_worker_is_charged_and_nothing_else_happens() -> None:
    bench = Bench()
    bench.run()
    effects = bench.exit(1, -9, replacement="new")
    assert bench.told(StopWorkers, effects) == []
    assert (bench.job.process_restarts, bench.job.budget.remaining) == (1, 1)


def test_a_replacement_that_cannot_start_restarts_all_workers() -> None:
    bench = Bench()
    bench.run()
    last = WorkerExited(0, "job", 0, "job/1", "old", -9, True, False, False, "new", "/log", [], 1)
    bench.job.processes["job/1"].incarnation = "old"
    bench.send(last)
    bench.send(msgspec.structs.replace(last, incarnation="new", status=NOT_STARTED, replacement="", charged=0))
    assert bench.job.sentence == "rank 1 could not be started; all workers are restarted"
    assert bench.told(StopWorkers)


def test_a_completed_rank_with_an_unknown_exit_status_counts_as_finished() -> None:
    bench = Bench()
    bench.run()
    bench.exit(0, UNKNOWN_STATUS, completed=True)
    bench.exit(1, 0, completed=True)
    bench.all_stopped()
    assert bench.job.state == "SUCCEEDED"


def test_the_result_of_a_job_with_one_rank_has_no_plural() -> None:
    bench = Bench(nproc_per_node=1)
    bench.run()
    bench.exit(0, 0, completed=True)
    bench.all_stopped()
    assert (bench.job.state, bench.job.result) == ("SUCCEEDED", "its rank has completed")


def test_success_needs_every_rank() -> None:
    bench = Bench()
    bench.run()
    bench.exit(0, 0, completed=True)
    assert bench.job.state == "RUNNING"
    bench.exit(1, 0, completed=True)
    assert bench.told(StopWorkers)[0].final
    bench.all_stopped()
    assert (bench.job.state, bench.job.result) == ("SUCCEEDED", "all 2 ranks completed")


@pytest.mark.parametrize("policy", ["any-failed", "replace"])
def test_without_a_wrapper_any_failure_restarts_all_up_to_the_budget(policy: str) -> None:
    bench = Bench(policy=policy)
    bench.run(wrapped=False)
    for generation in range(2):
        assert bench.job.generation == generation
        bench.exit(0, 1)
        assert not bench.told(StopWorkers)[0].final
        bench.exit(1, -15)
        bench.all_stopped()
        bench.start_workers()
    bench.exit(0, 1)
    bench.all_stopped()
    assert bench.job.generation == 2, "three starts for two restarts"
    assert bench.job.state == "FAILED"
    assert "rank 0 exited with code 1, and the 2 restarts of --max-restarts are used up" in bench.job.result
    assert bench.job.log_tail == ["last words"]


def test_restarts_are_forgotten_after_an_hour_without_a_fault_and_by_checkpoints() -> None:
    bench = Bench(max_restarts=1)
    bench.run()
    bench.exit(0, 1, replacement="a")
    assert bench.job.budget.remaining == 0
    bench.core.tick(3_599.0)
    assert bench.job.budget.remaining == 0
    bench.now = 3_600.0
    bench.hello()
    assert bench.told(Roster, bench.core.tick(bench.now))[0].allowance == 1
    bench.exit(0, 1, replacement="b")
    assert bench.job.budget.remaining == 0
    bench.send(JobProgress("job", {"job/0": 5}, {"job/0": 10}))
    assert bench.job.budget.remaining == 1
    assert bench.told(Roster)[0].allowance == 1


def test_a_checkpoint_gives_back_the_restarts_before_it_and_not_those_after_it() -> None:
    bench = Bench(max_restarts=3)
    bench.run()
    for bench.now in (10.0, 20.0, 30.0):
        assert bench.job.budget.spend(bench.now)
    bench.send(JobProgress("job", {}, {}, checkpointed_ago=5.0))
    assert (bench.job.budget.spent, bench.told(Roster)[0].allowance) == ([30.0], 2)
    bench.send(JobProgress("job", {}, {}, checkpointed_ago=5.0))
    assert bench.told(Roster) == [], "nothing is new in that"


@pytest.mark.parametrize("saved_ago", [-1.0, 6.0, 1.0])
def test_a_job_without_restarts_ends_unless_its_nodes_find_a_new_checkpoint(saved_ago: float) -> None:
    bench = Bench(policy="any-failed", max_restarts=1, checkpoint_dir="/ckpt")
    bench.run(wrapped=False)
    for bench.now in (4.0, 8.0):
        bench.exit(0, 1)
        assert not bench.told(StopWorkers)[0].final
        if bench.now == 8.0:
            assert msgspec.json.decode(msgspec.json.encode(record(bench.job)))["last_result"]
            bench.send(JobProgress("job", {}, {}, checkpointed_ago=saved_ago))
        bench.all_stopped()
        if bench.job.state == "STARTING":
            bench.start_workers()
    if saved_ago == 1.0:
        assert (bench.job.state, bench.job.process_restarts, bench.job.budget.spent) == ("RUNNING", 2, [8.0])
        return
    bench.all_stopped()
    assert bench.job.state == "FAILED"
    assert "the 1 restart of --max-restarts is used up" in bench.job.result


def test_restart_abort_ends_the_job() -> None:
    bench = Bench()
    bench.run()
    bench.send(AbortJob("job", "job/1", "g0r1", "the data is poisoned"))
    assert bench.told(StopWorkers)[0].final
    bench.all_stopped()
    assert bench.job.state == "ABORTED"
    assert "rank 1" in bench.job.result
    assert "the data is poisoned" in bench.job.result


def test_exit_130_is_restart_abort_even_if_its_message_was_lost() -> None:
    bench = Bench()
    bench.run()
    bench.exit(1, 130)
    bench.all_stopped()
    assert bench.job.state == "ABORTED"


def test_any_failed_with_a_wrapper_is_refused_with_what_to_do() -> None:
    bench = Bench(policy="any-failed")
    bench.run()
    bench.all_stopped()
    assert bench.job.state == "FAILED"
    assert "--restart-policy replace" in bench.job.result


def test_a_store_that_can_not_start_fails_the_job_with_its_reason() -> None:
    bench = Bench()
    bench.send(PrepareFailed(bench.job.request, "job", "port 29500 is in use"))
    bench.all_stopped()
    assert (bench.job.state, bench.job.result) == ("FAILED", "port 29500 is in use")


def test_a_keeper_that_was_killed_at_its_start_is_a_failed_start_of_the_job() -> None:
    bench = Bench(max_restarts=1)
    bench.send(PrepareFailed(bench.job.request, "job", "node n0: the keeper was killed", killed=True))
    assert (bench.job.state, bench.job.process_restarts, bench.job.budget.remaining) == ("RESTARTING", 1, 0)
    assert bench.job.notice == "", "whether it wraps its function nobody knows yet"
    bench.all_stopped()
    (order,) = bench.told(PrepareJob)
    assert (bench.job.state, order.request, order.store) == ("STARTING", bench.job.request, True)
    bench.send(PrepareFailed(bench.job.request, "job", "node n0: the keeper was killed", killed=True))
    bench.all_stopped()
    assert bench.job.state == "FAILED"
    assert bench.job.result == "node n0: the keeper was killed, and the 1 restart of --max-restarts is used up"


def test_an_unexpected_error_costs_a_later_start_one_restart() -> None:
    bench = Bench()
    bench.run(wrapped=False)
    bench.exit(0, 1)
    bench.all_stopped()
    bench.now += 5.0
    bench.core.tick(bench.now)
    assert (bench.job.state, bench.job.generation) == ("STARTING", 1)
    bench.send(PrepareFailed(0, "job", "a bug", unexpected=True))
    assert (bench.job.state, bench.job.process_restarts) == ("RESTARTING", 2)
    assert bench.send(PrepareFailed(0, "job", "a bug", unexpected=True)) == [], "its workers are being stopped"


@pytest.mark.parametrize(("age", "state"), [(1.0, "STOPPING"), (3_600.0, "RUNNING")])
def test_an_unexpected_error_ends_a_job_without_a_wrapper_only_while_it_is_new(age: float, state: str) -> None:
    bench = Bench()
    bench.run(wrapped=False)
    bench.now += age
    bench.send(PrepareFailed(0, "job", "a bug", unexpected=True))
    assert bench.job.state == state


@pytest.mark.parametrize("sign", ["iteration", "last_step_at"])
def test_an_unexpected_error_does_not_end_a_new_job_that_trains(sign: str) -> None:
    bench = Bench()
    bench.run()
    setattr(bench.job, sign, 1)
    bench.send(PrepareFailed(0, "job", "a bug", unexpected=True))
    assert bench.job.state == "RUNNING"


@pytest.mark.parametrize(("job", "generation"), [("other", 0), ("job", 1)])
def test_an_exit_in_another_job_or_generation_is_only_acknowledged(job: str, generation: int) -> None:
    bench = Bench()
    bench.run(wrapped=False)
    report = WorkerExited(7, job, generation, "job/0", "g0r0", 1, False, False, False, "", "", [], 0)
    assert (bench.send(report), bench.job.state) == ([Send(b"node", Acknowledged(7))], "RUNNING")


def test_ranks_without_a_wrapper_that_end_during_a_suspend_are_started_again() -> None:
    bench = Bench()
    bench.run(wrapped=False)
    bench.core.suspend(bench.now)
    for rank in range(WORLD):
        bench.send(WorkerExited(0, "job", 0, f"job/{rank}", f"g0r{rank}", 0, False, False, True, "", "", [], 0))
    bench.all_stopped()
    assert bench.job.state == "PENDING"


def test_stopping_a_job_that_waits_ends_it_at_once() -> None:
    bench = Bench(min_nodes=2, max_nodes=2)
    bench.send(StopJob(5, "job", "Ctrl-C"), b"operator")
    assert bench.job.state == "CANCELLED"


def test_the_lighthouse_hears_of_the_end_of_a_job_once_it_is_durable() -> None:
    bench = Bench()
    bench.run()
    bench.send(StopJob(5, "job", "Ctrl-C"), b"operator")
    assert to_the_lighthouse(bench.said, JobEnded) == [], "its workers still run"
    bench.all_stopped()
    assert isinstance(bench.said[0], Persist)
    assert to_the_lighthouse(bench.said, JobEnded) == [JobEnded("job", "once")]


def test_a_repeated_stop_request_does_not_extend_the_deadline() -> None:
    bench = Bench()
    bench.run()
    bench.send(StopJob(5, "job", "Ctrl-C"), b"operator")
    until, asked = bench.job.stop_deadline, bench.job.request
    while bench.now < until:
        again = bench.send(StopJob(6, "job", "Ctrl-C"), b"operator")
        assert [answer.state for answer in bench.told(JobStatus, again)] == ["STOPPING"]
        assert (bench.job.stop_deadline, bench.job.request) == (until, asked)
        bench.now += 3.0
        bench.core.tick(bench.now)
    assert bench.job.state == "CANCELLED", "its node said nothing in its time"


def test_a_job_that_has_succeeded_is_not_cancelled_while_its_workers_end() -> None:
    bench = Bench()
    bench.run()
    for rank in range(WORLD):
        bench.exit(rank, 0, completed=True)
    assert bench.job.state == "STOPPING"
    bench.send(StopJob(5, "job", "Ctrl-C"), b"operator")
    bench.all_stopped()
    assert (bench.job.state, bench.job.result) == ("SUCCEEDED", "all 2 ranks completed")


def test_followers_are_notified_until_they_stop_asking() -> None:
    bench = Bench()
    bench.run()
    assert NotifyFollowers("job") in bench.exit(0, -9, replacement="x")
    bench.now += 11.0
    bench.core.tick(bench.now)
    assert NotifyFollowers("job") not in bench.exit(1, -9, replacement="y")
    bench.send(FollowJob(1, "job"), b"operator")
    assert NotifyFollowers("job") in bench.exit(1, -9, replacement="z")


def test_the_status_says_what_the_quorum_waits_for() -> None:
    bench = Bench()
    bench.run()
    bench.core.from_lighthouse(0.0, EventBeat(1, {"job": 0}, {}))
    beat = EventBeat(1, {"job": 0}, {"job": "New quorum waits for job/1"})
    assert bench.core.from_lighthouse(0.2, beat) == []
    assert bench.core.from_lighthouse(3.0, beat) == [], "what happened is worth more, for a while"
    assert bench.core.from_lighthouse(3.2, beat) == [NotifyFollowers("job")]
    assert bench.job.sentence == "New quorum waits for job/1"
    assert bench.core.from_lighthouse(3.4, EventBeat(1, {"job": 0}, {})) == [NotifyFollowers("job")]
    assert bench.job.sentence == "runs", "they go on without another quorum"
    bench.job.sentence = "restarts: rank 1 lost"
    assert bench.core.from_lighthouse(3.6, beat) == [], "it is another time"


def test_an_answer_has_as_many_incidents_of_a_large_job_as_fit_into_a_message() -> None:
    bench = Bench()
    bench.run()
    members = [Member(f"job/{rank}", f"{rank:032x}", rank, f"node-{rank // 8}", rank % 8) for rank in range(1_000)]
    incident = Incident(1, RANKS, 0, [], [], 1, 0.0, members, {}, {}, [])
    bench.job.incidents.incidents = [replace(incident, number=number) for number in range(1, 201)]
    (answer,) = bench.told(Incidents, bench.send(IncidentsRequest(3, "job"), b"operator"))
    assert decode(encode(answer)) == answer
    numbers = [incident.number for incident in answer.incidents]
    assert numbers == list(range(201 - len(numbers), 201))
    assert len(numbers) > 10
    bench.job.incidents.incidents = [replace(incident, members=members * 60)]
    (answer,) = bench.told(Incidents, bench.send(IncidentsRequest(3, "job"), b"operator"))
    assert len(answer.incidents) == 1
    bench.job.incidents.incidents = []
    (answer,) = bench.told(Incidents, bench.send(IncidentsRequest(3, "job"), b"operator"))
    assert answer.incidents == []


def test_the_status_of_a_thousand_jobs_that_failed_fits_into_a_message() -> None:
    bench = Bench()
    bench.run()
    bench.job.state, bench.job.log_tail = "FAILED", ["x" * 16_384]
    bench.core.jobs |= {f"job{number}": bench.job for number in range(ENDED_KEPT)}
    answer = bench.core.status(bench.now, 1)
    assert decode(encode(answer)) == answer
    (followed,) = bench.told(JobStatus, bench.send(FollowJob(2, "job"), b"operator"))
    assert followed.log_tail == bench.job.log_tail


def test_an_unknown_job_is_refused() -> None:
    bench = Bench()
    for request in (FollowJob(1, "nope"), DecisionsRequest(1, "nope")):
        bench.send(request, b"o")
        assert bench.told(Refused)[0].code == "UNKNOWN_JOB"
    assert bench.send(ReportFailure("nope", "nope/0", "i0", "oom")) == []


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
    assert (bench.job.sentence, len(bench.job.processes)) == ("runs", WORLD)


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
    assert (bench.job.process_restarts, bench.job.budget.remaining) == (1, 1)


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
        assert bench.told(PrepareJob)[0].request == bench.job.request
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
    bench.core.tick(bench.job.stop_deadline)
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
    assert (bench.job.state, bench.job.completed, bench.job.incidents.count) == ("STARTING", False, 0)
    assert "n0" in bench.core.nodes


def test_a_job_ends_well_without_the_ranks_that_its_assignment_dropped() -> None:
    bench = Bench(nodes=2, nproc_per_node=1, min_nodes=1, max_nodes=2)
    bench.run()
    bench.exit(1, 1, discarded=True)
    assert (bench.job.state, bench.job.process_restarts) == ("RUNNING", 0)
    bench.exit(0, 0, completed=True)
    assert bench.job.outcome == "SUCCEEDED"
    assert bench.job.result == "1 of 2 ranks completed, 1 was discarded by its rank assignment"


def test_a_job_of_which_too_few_ranks_are_left_fails_and_says_why() -> None:
    bench = Bench()
    bench.run()
    bench.exit(1, 1, discarded=True)
    assert bench.job.outcome == "FAILED"
    assert bench.job.result == "the job's rank assignment discarded rank 1: 1 rank is left, fewer than 2"


def test_an_abort_travels_with_the_order_to_stop() -> None:
    bench = Bench()
    bench.run()
    said = bench.send(AbortJob("job", "job/1", "g0r1", "the data is poisoned"))
    (stop,) = bench.told(StopWorkers, said)
    assert stop.abort == "rank 1 asked for the end of the job: the data is poisoned"


def test_a_hang_is_a_fault_of_the_node_whose_rank_is_waited_for() -> None:
    bench = Bench(nodes=2, nproc_per_node=1, min_nodes=2, max_nodes=2)
    bench.core.history.update(0.0)
    bench.run()
    bench.job.processes["job/1"].node = "n1"
    hang = Cause(kind="hang", text=f"{NO_RANK_WORKS}: it took no step for 20.0 s")
    failure = Failure("faulted", "job/0", "g0r0", 0, "n0", 0, hang, 0.0, 0.0, 0.0, "wrapper")
    bench.core.from_lighthouse(0.0, QuorumEvent("job", RANKS, 1, 1, 1, 0, 0, 0, [], 0.0, -1, []))
    bench.core.from_lighthouse(0.0, FailureEvent("job", RANKS, 1, 2, failure))
    assert bench.job.sentence == f"restarts: {hang.text}"
    for rank, place in enumerate(("all_reduce", "")):
        whereabouts = Whereabouts(rank, ["t.py:1 in step"], place, {"0": Joined(2 - rank, "all_reduce")})
        bench.send(Timeline("job", f"job/{rank}", f"g0r{rank}", 0, 0, Stamps(), whereabouts))
    bench.core.from_lighthouse(0.0, QuorumEvent("job", RANKS, 1, 3, 2, 0, 1, 1, [], 0.0, 0, []))
    assert {node.node: node.faults for node in bench.core.status(0.0, 1).nodes} == {"n0": 0, "n1": 1}


def test_restarts_without_progress_are_delayed_more_and_more() -> None:
    bench = Bench(policy="any-failed", max_restarts=20)
    bench.run(wrapped=False)
    pauses = []
    for _ in range(9):
        bench.exit(0, -9)
        bench.all_stopped()
        due = bench.core.due()
        pauses.append(0.0 if due is None else round(due - bench.now, 1))
        if due is not None:
            assert bench.job.state == "RESTARTING"
            bench.now = due
            bench.core.tick(bench.now)
        assert bench.job.state == "STARTING"
        bench.start_workers()
    assert pauses == [0.0] * 5 + [0.1, 0.2, 0.4, 0.8]
    bench.now += 0.1
    bench.send(JobProgress("job", {"job/0": 1}, {}))
    bench.exit(0, -9)
    bench.all_stopped()
    assert bench.job.state == "STARTING", "it has made a step"


# --- what outlives the store --------------------------------------------------------------------------------


def test_the_newest_shared_state_is_persisted_and_sent_with_the_roster() -> None:
    bench = Bench()
    bench.run()
    effects = bench.send(SharedState("job", "job/0", "g0r0", 2, "two"))
    assert [effect.record.state_text for effect in effects if isinstance(effect, Persist)] == ["two"]
    assert bench.send(SharedState("job", "job/1", "g0r1", 1, "one")) == [], "an older one, come late"
    again = Coordinator(2)
    again.restore(bench.now, [(record(bench.job), [])])
    assert again.jobs["job"].state_version == 2
    bench.exit(0, 1)
    bench.all_stopped()
    (roster,) = (effect.message for effect in bench.said if isinstance(effect, ToLighthouse))
    assert isinstance(roster, Roster)
    assert roster.state == "two"


def test_a_store_whose_host_was_lost_is_started_on_another_node() -> None:
    bench = spread()
    effects = bench.core.from_lighthouse(bench.now, lost_node("n0", 0, 1))
    (order,) = bench.told(PrepareJob, effects)
    assert order.store
    assert "starts another TCPStore on node n1" in bench.job.sentence
    bench.core.from_lighthouse(bench.now, Acknowledged(bench.job.roster_request))
    moved = bench.send(StoreReady(order.request, "job", "10.0.0.2", 20400, MOVED))
    (lost,) = (effect.message for effect in moved if isinstance(effect, ToLighthouse))
    assert isinstance(lost, StoreLost)
    assert (lost.store, lost.node) == (MOVED, "n1")
    assert {(roster.store, roster.store_node, roster.master_port) for roster in bench.told(Roster, moved)} == {
        (MOVED, "n1", 20400)
    }
    assert [effect.record.store_node for effect in moved if isinstance(effect, Persist)] == ["n1"]
    bench.now += 5.0
    assert lost in [effect.message for effect in bench.core.tick(bench.now) if isinstance(effect, ToLighthouse)]
    bench.core.from_lighthouse(bench.now, Acknowledged(lost.request))
    bench.now += 5.0
    messages = [effect.message for effect in bench.core.tick(bench.now) if isinstance(effect, ToLighthouse)]
    assert not any(isinstance(message, StoreLost) for message in messages)


def test_a_node_that_does_not_answer_is_asked_again_and_one_that_is_gone_no_more() -> None:
    bench = spread()
    bench.core.from_lighthouse(bench.now, lost_node("n0", 0, 1))
    bench.now += 5.0
    assert bench.told(PrepareJob, bench.core.tick(bench.now)) != []
    bench.now += 60.0
    assert bench.told(PrepareJob, bench.core.tick(bench.now)) == [], "nobody is there"
    bench.hello("n1")
    bench.now += 5.0
    assert bench.told(PrepareJob, bench.core.tick(bench.now)) != []


def test_the_loss_of_another_node_moves_no_store() -> None:
    bench = spread()
    assert bench.told(PrepareJob, bench.core.from_lighthouse(bench.now, lost_node("n1", 1, 1))) == []


def test_a_node_that_can_not_have_the_store_is_asked_after_the_others() -> None:
    bench = Bench(nodes=3, min_nodes=1, max_nodes=3, nproc_per_node=1)
    bench.send(StoreReady(bench.job.request, "job", "127.0.0.1", 20000, STORE))
    bench.said = bench.core.from_lighthouse(bench.now, Acknowledged(bench.job.roster_request))
    for rank in range(3):
        bench.send(WorkerStarted(0, "job", 0, f"job/{rank}", f"g0r{rank}", 100 + rank, 0.0, ""))
    bench.send(WorkerRegistered("job", "job/0", "i"))
    bench.core.from_lighthouse(bench.now, lost_node("n0", 0, 1))
    assert bench.job.next_store_node == "n1"
    (order,) = bench.told(PrepareJob, bench.send(PrepareFailed(bench.job.request, "job", "node n1: port 5 is in use")))
    assert (bench.job.next_store_node, order.store) == ("n2", True)
    bench.send(PrepareFailed(bench.job.request, "job", "node n2: port 5 is in use"))
    assert "node n1: port 5 is in use; node n2: port 5 is in use" in bench.job.sentence
    bench.now += 4.0
    assert bench.told(PrepareJob, bench.core.tick(bench.now)) != [], "and again"


def test_the_store_moves_from_a_silent_node_that_has_no_member() -> None:
    bench = spread()
    bench.now += 5.0
    bench.hello("n1")
    bench.now += 6.0
    assert bench.told(PrepareJob, bench.core.tick(bench.now)) != []
    assert bench.job.next_store_node == "n1"


def test_a_restarted_coordinator_announces_the_store_and_does_not_move_it() -> None:
    bench = spread()
    again = Coordinator(2)
    again.restore(100.0, [(record(bench.job), [])])
    again.handle(100.1, b"node", NodeHello("n1", "i", "ipc:///a", 8))
    assert [
        effect for effect in again.tick(100.2) if isinstance(effect, Send) and isinstance(effect.message, PrepareJob)
    ] == []
    again.handle(109.0, b"node", NodeHello("n0", "i", "ipc:///a", 8))
    again.handle(109.0, b"node", StoreReady(again.jobs["job"].request, "job", "127.0.0.1", 20000, STORE))
    messages = [effect.message for effect in again.tick(111.0) if isinstance(effect, ToLighthouse)]
    assert [message.store for message in messages if isinstance(message, StoreLost)] == [STORE]


def test_the_slots_of_a_lost_node_move_to_a_node_with_room() -> None:
    bench = wide(2)
    bench.hello("n2")
    assert places(bench) == {0: "n0", 1: "n0", 2: "n1", 3: "n1"}, "it is not taken while nobody misses it"
    *_, roster = rosters(lose_node(bench, "n1"))
    assert (roster.generation, roster.placement) == (0, 1)
    assert places(bench) == {0: "n0", 1: "n0", 2: "n2", 3: "n2"}
    assert [slot.placed for slot in roster.slots] == [0, 0, 1, 1]
    sent = bench.told(Roster, bench.core.from_lighthouse(bench.now, Acknowledged(roster.request)))
    assert len(sent) == 2, "to both of its nodes"
    assert bench.told(StopWorkers) == []


def test_where_no_node_has_room_the_lighthouse_is_told_so_and_the_next_node_fills_the_gap() -> None:
    bench = wide(2)
    *_, roster = rosters(lose_node(bench, "n1"))
    assert [slot.rank for slot in roster.slots] == [0, 1]
    bench.hello("n2", slots=1)
    assert places(bench) == {0: "n0", 1: "n0"}, "too small"
    bench.hello("n3")
    assert places(bench) == {0: "n0", 1: "n0", 2: "n3", 3: "n3"}
    assert rosters(bench.said)[0].placement == 2


def test_a_node_that_comes_back_gets_its_slots_again() -> None:
    bench = wide(2)
    lose_node(bench, "n1")
    bench.hello("n1")
    assert places(bench)[3] == "n1"
    assert bench.told(StopWorkers) == []


def test_a_node_that_comes_back_too_late_is_told_to_end_what_it_has() -> None:
    bench = wide(2)
    bench.hello("n2")
    lose_node(bench, "n1")
    bench.hello("n1")
    (order,) = bench.told(StopWorkers)
    assert order.final
    assert places(bench)[3] == "n2"


def test_a_job_without_a_wrapper_is_restarted_on_nodes_with_room() -> None:
    bench = wide(2, wrapped=False)
    bench.hello("n2")
    lose_node(bench, "n1")
    assert bench.job.state == "RESTARTING"
    assert "node n1 is lost" in bench.job.sentence
    bench.send(WorkersStopped(bench.job.request, "job", 0), b"node")
    assert (bench.job.state, bench.job.generation) == ("STARTING", 1)
    assert places(bench) == {0: "n0", 1: "n0", 2: "n2", 3: "n2"}
    assert bench.job.store == STORE, "its node is there"


def test_a_restart_without_the_store_s_node_starts_another() -> None:
    bench = wide(2, wrapped=False)
    lose_node(bench, "n0")
    bench.said = bench.send(WorkersStopped(bench.job.request, "job", 0))
    (order,) = bench.told(PrepareJob)
    assert order.store
    assert places(bench) == {0: "n1", 1: "n1"}
    bench.send(StoreReady(order.request, "job", "127.0.0.1", 20100, MOVED))
    assert (bench.job.generation, bench.job.store_node) == (1, "n1")


def test_below_the_minimum_a_job_waits_for_nodes_and_starts_when_they_come() -> None:
    bench = wide(2, wrapped=False, min_nodes=2)
    lose_node(bench, "n1")
    bench.send(WorkersStopped(bench.job.request, "job", 0))
    assert bench.job.state == "PENDING"
    assert "waits for 2 nodes" in bench.job.sentence
    bench.hello("n5")
    assert (bench.job.state, places(bench)) == ("STARTING", {0: "n0", 1: "n0", 2: "n5", 3: "n5"})


def test_a_job_that_loses_all_its_ranks_starts_again_on_another_node() -> None:
    bench = wide(1)
    bench.hello("n1")
    lose_node(bench, "n0")
    assert (bench.job.state, bench.job.generation, places(bench)) == ("STARTING", 0, {0: "n1", 1: "n1"})


def test_a_job_that_lost_a_node_for_good_ends_well_and_says_so() -> None:
    bench = wide(2)
    lose_node(bench, "n1")
    for rank in (0, 1):
        bench.exit(rank, 0, completed=True)
    assert bench.job.result == "2 of 4 ranks completed, 2 were lost and had no replacement"


def test_a_node_that_is_lost_once_all_have_completed_is_not_waited_for() -> None:
    bench = wide(2)
    bench.core.from_lighthouse(bench.now, CompletedEvent("job", RANKS, 1, 1))
    for rank in (0, 1):
        bench.exit(rank, 0, completed=True)
    for number, rank in enumerate((2, 3)):
        bench.core.from_lighthouse(bench.now, lost_node("n1", rank, number + 2))
    assert (bench.job.outcome, bench.job.result) == ("SUCCEEDED", "all 4 ranks completed")


def test_a_node_that_is_lost_between_two_wrapped_calls_is_missed_in_the_second() -> None:
    bench = wide(2)
    bench.hello("n2")
    bench.core.from_lighthouse(bench.now, CompletedEvent("job", RANKS, 1, 1))
    bench.core.from_lighthouse(bench.now, lost_node("n1", 2, 2))
    assert places(bench)[3] == "n2"


@pytest.mark.parametrize("wrapped", [True, False])
def test_a_node_that_comes_while_a_job_starts_is_taken_once_it_runs(wrapped: bool) -> None:
    bench = Bench(nodes=1, min_nodes=1, max_nodes=2, policy="replace" if wrapped else "any-failed")
    bench.hello("n1")
    bench.send(StoreReady(bench.job.request, "job", "127.0.0.1", 20000, STORE))
    start_all(bench, wrapped=wrapped)
    bench.core.tick(bench.now)
    assert (len(bench.job.slots) == 4) if wrapped else (bench.job.state == "RESTARTING")


def test_leftovers_of_an_ended_job_are_stopped_when_their_node_returns() -> None:
    bench = wide(2, policy="min-healthy")
    lose_node(bench, "n1")
    bench.send(StopJob(7, "job", "enough"), b"operator")
    bench.all_stopped()
    assert bench.job.state == "CANCELLED"
    bench.hello("n1")
    assert [order.final for order in bench.told(StopWorkers)] == [True]
    bench.send(SubmitJob(8, bench.spec, "again"), b"operator")
    assert "n1" in bench.job.former_nodes or places(bench)[3] == "n1"


def test_a_node_that_has_nothing_left_of_an_ended_job_is_told_of_it_no_more() -> None:
    bench = wide(2, policy="min-healthy")
    lose_node(bench, "n1")
    bench.send(StopJob(7, "job", "enough"), b"operator")
    bench.all_stopped()
    bench.send(NodeHello("n1", "i", "ipc:///a", 8), b"n1")
    (order,) = bench.told(StopWorkers)
    (durable,) = bench.send(WorkersStopped(order.request, "job", order.generation), b"n1")
    assert isinstance(durable, Persist)
    assert durable.record.former_nodes == []
    bench.send(NodeHello("n1", "i", "ipc:///a", 8), b"n1")
    assert bench.told(StopWorkers) == []


def test_an_exit_report_that_names_a_drain_is_not_charged() -> None:
    """It may be heard before the node introduces itself to a coordinator that was started anew."""
    bench = wide(2, wrapped=False)
    process = bench.job.processes["job/2"]
    exit_of = WorkerExited(
        0, "job", 0, "job/2", process.incarnation, 143, False, False, False, "", "", [], 0, node="n1", drains="spot"
    )
    bench.send(exit_of)
    assert (bench.job.state, bench.job.process_restarts) == ("RESTARTING", 0)


def test_an_order_to_drain_is_repeated_until_the_node_says_so() -> None:
    bench = wide(2)
    bench.send(DrainNode(5, "n1", "why"), b"operator")
    bench.send(Beat("n1", "i", 1))
    assert len(bench.told(DrainNode)) == 1
    drains(bench, "n1")
    bench.send(Beat("n1", "i", 2), b"n1")
    assert bench.told(DrainNode) == []


@pytest.mark.parametrize("policy", ["any-failed", "replace", "min-healthy"])
def test_the_policy_decides_whether_a_job_grows_onto_a_new_node(policy: str) -> None:
    bench = wide(1, max_nodes=2, policy=policy, wrapped=policy == "replace")
    bench.hello("n1")
    if policy == "any-failed":
        assert (bench.job.state, bench.job.process_restarts) == ("RESTARTING", 0)
        bench.send(WorkersStopped(bench.job.request, "job", 0))
    grown = {0: "n0", 1: "n0", 2: "n1", 3: "n1"}
    assert places(bench) == ({0: "n0", 1: "n0"} if policy == "min-healthy" else grown)
    assert bench.job.generation == (1 if policy == "any-failed" else 0)


def test_a_job_grows_onto_a_waiting_node_once_its_wrapper_registers() -> None:
    bench = wide(1, max_nodes=2, wrapped=False)
    bench.hello("n1")
    assert len(bench.job.slots) == 2
    bench.send(WorkerRegistered("job", "job/0", "i"))
    assert len(bench.job.slots) == 4


@pytest.mark.parametrize(("group", "restarted"), [("node", True), ("rank", False)])
def test_min_healthy_counts_nodes_or_ranks(group: str, restarted: bool) -> None:
    """MIN 1 of 2: a rank of each is lost, so no node is whole, and two ranks are."""
    bench = wide(2, policy="min-healthy", worker_group=group)
    bench.exit(0, 1)
    assert bench.job.state == "RUNNING"
    assert ("1 worker group goes on" if group == "node" else "3 worker groups go on") in bench.job.sentence
    bench.exit(3, 1)
    assert bench.job.state == ("RESTARTING" if restarted else "RUNNING")
    assert bench.job.process_restarts == int(restarted)


def test_min_healthy_restarts_on_all_nodes_and_succeeds_with_the_minimum() -> None:
    bench = wide(2, policy="min-healthy")
    bench.exit(0, 1)
    bench.exit(1, 1, discarded=True)
    bench.exit(2, 1)
    bench.send(WorkersStopped(bench.job.request, "job", 0), b"node")
    assert (bench.job.generation, len(bench.job.slots)) == (1, 4)
    start_all(bench)
    bench.exit(0, 1)
    bench.exit(1, 1, discarded=True)
    for rank in (2, 3):
        bench.exit(rank, 0, completed=True)
    assert (bench.job.outcome, bench.job.result) == (
        "SUCCEEDED",
        "2 of 4 ranks completed, 1 was discarded by its rank assignment, 1 was lost and had no replacement",
    )


def test_min_healthy_ends_what_comes_back_with_a_lost_node_and_uses_it_when_all_are_restarted() -> None:
    bench = wide(2, policy="min-healthy")
    lose_node(bench, "n1")
    assert places(bench) == {0: "n0", 1: "n0"}
    bench.hello("n1")
    assert [order.final for order in bench.told(StopWorkers)] == [True]
    bench.exit(0, 1)
    assert bench.job.state == "RESTARTING"
    bench.send(WorkersStopped(bench.job.request, "job", 0), b"node")
    assert (bench.job.generation, places(bench)[3]) == (1, "n1")


def test_min_healthy_counts_finished_ranks_of_a_lost_node() -> None:
    """MIN is two ranks: one runs, and one has finished."""
    bench = wide(2, policy="min-healthy", worker_group="rank")
    bench.exit(0, 1)
    bench.exit(2, 0, completed=True)
    bench.core.from_lighthouse(bench.now, lost_node("n1", 3, 1))
    assert (bench.job.state, places(bench)) == ("RUNNING", {0: "n0", 1: "n0"})


def test_min_healthy_restores_a_lost_node_that_is_in_the_next_quorum() -> None:
    """It was back before the others had gone on without it."""
    bench = wide(2, policy="min-healthy")
    lose_node(bench, "n1")
    members = [Member(f"job/{rank}", "i", rank, f"n{rank // 2}", rank % 2) for rank in range(4)]
    quorum = QuorumEvent("job", RANKS, 1, 9, 7, 0, 5, 1, members, 0.0, 4, [])
    bench.core.from_lighthouse(bench.now, EventBeat(1, {"job": 8}, {}))
    bench.core.from_lighthouse(bench.now, Snapshot(0, "job", 1, 9, [], [quorum], False, ""))
    assert (bench.job.failed, places(bench)[3], bench.job.former_nodes) == (set(), "n1", set())


def test_an_exit_that_a_node_reports_after_its_places_were_given_away_changes_nothing() -> None:
    bench = wide(2)
    bench.hello("n2")
    lose_node(bench, "n1")
    start_all(bench)
    report = WorkerExited(0, "job", 0, "job/3", "g0r3p0", -9, True, False, False, "", "/log", [], 0, node="n1")
    bench.send(report)
    assert bench.job.state == "RUNNING"
    assert bench.job.processes["job/3"].alive


def test_the_placement_of_a_job_survives_a_coordinator_restart() -> None:
    bench = wide(2)
    bench.hello("n2")
    lose_node(bench, "n1")
    again = Coordinator(2)
    again.restore(100.0, [(record(bench.job), [])])
    job = again.jobs["job"]
    assert (job.slots, job.placement, job.former_nodes, job.most_ranks) == (bench.job.slots, 1, {"n1"}, 4)


def test_a_node_that_falls_silent_while_a_job_starts_on_it_is_not_waited_for() -> None:
    bench = Bench(nodes=2, min_nodes=1, max_nodes=2)
    bench.now += 30.0
    bench.hello("n0")
    bench.core.tick(bench.now)
    assert bench.job.state == "RESTARTING"
    bench.send(WorkersStopped(bench.job.request, "job", 0))
    assert places(bench) == {0: "n0", 1: "n0"}


def test_no_worker_is_placed_on_a_node_that_drains_until_it_serves_again() -> None:
    bench = wide(2)
    drains(bench, "n1")
    lose_node(bench, "n1")
    assert places(bench) == {0: "n0", 1: "n0"}
    drains(bench, "n1")
    assert places(bench) == {0: "n0", 1: "n0"}
    bench.hello("n1")
    assert places(bench)[3] == "n1"


def unhealthy(bench: Bench, node: str, why: str = "disk: full") -> None:
    bench.send(NodeHello(node, "i", "ipc:///a", 8, unhealthy=why), node.encode())


def test_no_job_is_placed_on_an_unhealthy_node_until_its_checks_pass() -> None:
    bench = Bench(nodes=0)
    unhealthy(bench, "n0")
    assert bench.job.state == "PENDING"
    status = bench.core.status(0.0, 1)
    assert [(node.node, node.unhealthy) for node in status.nodes] == [("n0", "disk: full")]
    bench.core.tick(1.0)
    assert bench.job.state == "PENDING", "it is not refused either: the node has the places"
    bench.hello("n0")
    assert bench.job.state == "STARTING"


def test_workers_continue_on_an_unhealthy_node_until_a_full_restart_moves_them() -> None:
    bench = wide(2, wrapped=False, policy="any-failed")
    bench.hello("n2")
    unhealthy(bench, "n1")
    assert (bench.job.state, places(bench)[3]) == ("RUNNING", "n1")
    bench.exit(2, 1)
    assert (bench.job.state, bench.job.process_restarts) == ("RESTARTING", 1), "it is no host that goes away"
    for route in (b"node", b"n1"):
        bench.send(WorkersStopped(bench.job.request, "job", 0), route)
    assert places(bench)[3] == "n2"


@pytest.mark.parametrize("first", ["exit", "event"])
def test_a_restart_for_a_draining_node_is_not_charged(first: str) -> None:
    bench = wide(2, wrapped=False, policy="any-failed")
    drains(bench, "n1")
    if first == "exit":
        bench.exit(2, 143)
    else:
        lose_node(bench, "n1")
    assert (bench.job.state, bench.job.process_restarts) == ("RESTARTING", 0)
    assert ("rank 2 exited with code 143" if first == "exit" else "node n1 drains: spot") in bench.job.sentence
    bench.send(WorkersStopped(bench.job.request, "job", 0), b"node")
    assert bench.job.state == "RESTARTING", "its checkpoint is waited for"
    bench.send(WorkersStopped(bench.job.request, "job", 0), b"n1")
    assert places(bench) == {0: "n0", 1: "n0"}


def test_an_order_to_drain_reaches_its_node_or_is_refused() -> None:
    bench = wide(2)
    bench.send(DrainNode(5, "n1", "why"), b"operator")
    assert [type(effect.message) for effect in bench.said if isinstance(effect, Send)] == [DrainNode, Acknowledged]
    bench.send(DrainNode(6, "n7", "why"), b"operator")
    (refused,) = bench.told(Refused)
    assert refused.reason == "there is no node n7 here; there are: n0, n1"


def test_a_node_that_drained_and_went_is_forgotten() -> None:
    bench = wide(2)
    drains(bench, "n1")
    bench.now += 30.0
    bench.core.tick(bench.now)
    assert "n1" not in bench.core.nodes


def test_a_node_that_is_never_heard_again_is_forgotten_unless_a_job_is_on_it() -> None:
    bench = Bench()
    bench.run()
    bench.hello("n1")
    bench.now = SILENT_KEPT
    bench.core.tick(bench.now)
    assert list(bench.core.nodes) == ["n0", "n1"]
    bench.now += 1.0
    bench.core.tick(bench.now)
    assert list(bench.core.nodes) == ["n0"]
    (answer,) = bench.told(BeatAnswer, bench.send(Beat("n1", "i", 1)))
    assert not answer.known, "it introduces itself, and is there again"


def test_a_late_start_report_of_a_replaced_process_is_ignored() -> None:
    bench = Bench()
    bench.run()
    for incarnation, forked_at in (("second", 5.0), ("first", 4.0), ("third", 6.0), ("second", 5.0)):
        bench.send(WorkerStarted(0, "job", 0, "job/1", incarnation, 1, forked_at, "", "n0"))
    assert bench.job.processes["job/1"].incarnation == "third"


def test_a_late_start_report_is_also_ignored_if_the_agent_introduces_itself_in_between() -> None:
    bench = restarted(wide(1))
    bench.send(WorkerStarted(0, "job", 0, "job/1", "second", 1, 5.0, "first", "n0"))
    bench.hello()
    bench.send(WorkerStarted(0, "job", 0, "job/1", "first", 1, 4.0, "", "n0"))
    assert bench.job.processes["job/1"].incarnation == "second"
    bench.send(WorkerStarted(0, "job", 0, "job/1", "after a reboot", 1, 1.0, "", "n0"), b"the next agent")
    assert bench.job.processes["job/1"].incarnation == "after a reboot"


def test_a_job_runs_if_the_last_node_that_it_waits_for_is_lost_and_grows_when_that_is_back() -> None:
    bench = Bench(nodes=2, min_nodes=2, max_nodes=2)
    bench.send(StoreReady(bench.job.request, "job", "127.0.0.1", 20000, STORE))
    for rank in (0, 1):
        bench.send(WorkerStarted(0, "job", 0, f"job/{rank}", f"i{rank}", 1, 0.0, "", "n0"))
    bench.send(WorkerRegistered("job", "job/0", "i0"))
    bench.now += 30.0
    bench.hello("n0")
    bench.core.tick(bench.now)
    assert (bench.job.state, places(bench)) == ("RUNNING", {0: "n0", 1: "n0"})
    bench.hello("n1")
    assert places(bench) == {0: "n0", 1: "n0", 2: "n1", 3: "n1"}


def test_after_a_restart_the_lighthouse_learns_of_moved_ranks_before_their_new_node() -> None:
    bench = wide(2)
    bench.hello("n2")
    lose_node(bench, "n1")
    restarted(bench).hello("n2")
    assert bench.told(Roster) == []
    (roster,) = rosters(bench.core.tick(bench.now))
    (told,) = bench.told(Roster, bench.core.from_lighthouse(bench.now, Acknowledged(roster.request)))
    assert [slot.node for slot in told.slots] == ["n0", "n0", "n2", "n2"]


@pytest.mark.parametrize("stops", [False, True])
def test_after_a_restart_moved_ranks_are_announced_only_if_their_job_runs(stops: bool) -> None:
    bench = wide(2)
    bench.hello("n2")
    lose_node(bench, "n1")
    if stops:
        bench.send(StopJob(2, "job", "enough"))
    assert bench.job.placement
    assert len(rosters(restarted(bench).core.tick(bench.now))) == (0 if stops else 1)


def test_a_node_with_only_the_store_gets_its_roster_also_if_it_comes_before_the_lighthouse() -> None:
    bench = wide(2)
    bench.hello("n2")
    lose_node(bench, "n0")
    assert (bench.job.store_node, places(bench)[0]) == ("n0", "n2")
    bench.hello("n0")
    assert bench.told(Roster) == []
    bench.core.from_lighthouse(bench.now, Acknowledged(bench.job.roster_request))
    (answer,) = bench.told(BeatAnswer, bench.send(Beat("n0", "i", 1)))
    assert not answer.known, "it has to introduce itself again"
    bench.hello("n0")
    assert len(bench.told(Roster)) == 1


def test_an_agent_that_was_not_heard_for_a_moment_introduces_itself_and_is_told_everything_again() -> None:
    bench = Bench()
    bench.run()

    def known_after(seconds: float) -> bool:
        bench.now += seconds
        (answer,) = bench.told(BeatAnswer, bench.send(Beat("n0", "i", 1)))
        return answer.known

    known_after(0.0)
    assert known_after(0.5)
    assert not known_after(0.8), "what was sent to it meanwhile may be lost"
    assert known_after(0.5)


def test_empty_slots_of_a_draining_node_move_elsewhere() -> None:
    bench = wide(2)
    drains(bench, "n1")
    bench.hello("n2")
    bench.send(NodeLeft("job", "n1"))
    assert places(bench)[3] == "n2"
    bench.send(NodeLeft("job", "n1"))
    assert bench.job.placement == 1


# --- the coordinator's host shuts down ----------------------------------------------------------------------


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


def test_a_node_without_a_slot_in_a_job_cannot_speak_for_it() -> None:
    bench = Bench(nodes=2)
    for message in (
        AbortJob("job", "job/0", "i", "why"),
        SharedState("job", "job/0", "i", 1, "{}"),
        WorkerRegistered("job", "job/0", "i"),
        PrepareFailed(bench.job.request, "job", "why"),
        StoreReady(bench.job.request, "job", "127.0.0.1", 20000, STORE),
        LeaseShard(1, "job", "job/0", "i#c", "data"),
        ReportFailure("job", "job/0", "i", "oom"),
        WorkerExited(0, "job", 0, "job/0", "i", 0, True, True, False, "", "/log", [], 0, node="n1"),
        WorkersStopped(bench.job.request, "job", 0),
        JobProgress("job", {"job/0": 9}, {}),
    ):
        assert bench.job.slots[0].node == "n0"
        assert not bench.core.foreign("n0", message)
        assert bench.core.foreign("n1", message)
        bench.job.former_nodes.add("n1")
        assert not bench.core.foreign("n1", message), "it was there, and ends"
        bench.job.former_nodes.clear()
    assert not bench.core.foreign("n1", AbortJob("another", "another/0", "i", "why"))


def test_a_node_speaks_for_no_worker_of_another_node_of_its_job() -> None:
    bench = Bench(nodes=2, min_nodes=2, max_nodes=2, nproc_per_node=1)
    bench.send(StoreReady(bench.job.request, "job", "127.0.0.1", 20000, STORE))
    for slot in bench.job.slots:
        bench.send(WorkerStarted(0, "job", 0, slot.member, f"i{slot.rank}", 1, 0.0, "", slot.node))
    assert [slot.node for slot in bench.job.slots] == ["n0", "n1"]
    for rank, node, another in ((0, "n0", "n1"), (1, "n1", "n0")):
        message = AbortJob("job", f"job/{rank}", f"i{rank}", "why")
        assert not bench.core.foreign(node, message)
        assert bench.core.foreign(another, message)
    not_started = WorkerExited(
        1, "job", 0, "job/0", "new", NOT_STARTED, False, False, False, "", "/log", [], 0, node="n1"
    )
    bench.send(not_started)
    assert bench.job.processes["job/0"].alive, "its place is on another node"


def test_the_status_counts_the_messages_that_agents_refused_until_they_reconnect() -> None:
    bench = Bench()
    bench.send(NodeRefusals("n0", {"not_allowed": 3}))
    bench.send(NodeRefusals("unknown", {"not_allowed": 1}))
    assert [node.refused for node in bench.core.status(0.0, 1).nodes] == [{"not_allowed": 3}]
    bench.now = 10.0
    bench.send(NodeRefusals("n0", {"not_allowed": 4}, {"not_allowed": 2.0}))
    assert [node.refused_ago for node in bench.core.status(15.0, 1).nodes] == [{"not_allowed": 7.0}]
    bench.hello()
    assert [node.refused for node in bench.core.status(0.0, 1).nodes] == [{}], "it says so again"


@pytest.mark.parametrize(("draining", "waited"), [("", 20), ("spot", 320)])
def test_a_stop_waits_for_a_draining_node_as_long_as_a_notice_lets_workers_save(draining: str, waited: int) -> None:
    bench = Bench()
    bench.run()
    bench.send(StopJob(5, "job", "Ctrl-C"), b"operator")
    began = bench.now
    while bench.job.state == "STOPPING":
        assert bench.now <= began + waited
        bench.now += 1.0
        bench.send(NodeHello("n0", "i", "ipc:///a", 8, draining=draining))
        bench.core.tick(bench.now)
    assert bench.now > began + waited - 20


def test_a_drained_node_that_ends_silently_is_no_longer_waited_for() -> None:
    bench = Bench()
    bench.run()
    bench.send(NodeHello("n0", "i", "ipc:///a", 8, draining="spot"))
    bench.send(StopJob(5, "job", "Ctrl-C"), b"operator")
    assert bench.job.state == "STOPPING"
    bench.now += NODE_SILENT + 0.5
    bench.core.tick(bench.now)
    assert bench.job.state == "CANCELLED", "long before its time to stop is over"
    bench.hello()
    assert bench.told(StopWorkers) != [], "and what may live there is ended if it comes back"


# --- at the seams ------------------------------------------------------------------------------------------


def test_a_new_generation_does_not_inherit_the_completed_flag() -> None:
    bench = Bench()
    bench.run()
    bench.job.completed = True
    bench.exit(0, 1)
    bench.all_stopped()
    bench.run()
    assert not bench.job.completed


def test_an_abort_or_completion_during_a_suspend_ends_the_job_but_a_plain_exit_does_not() -> None:
    aborted = Bench()
    aborted.run()
    aborted.core.suspend(aborted.now)
    aborted.exit(0, 130)
    aborted.all_stopped()
    assert (aborted.job.state, "RestartAbort" in aborted.job.result) == ("ABORTED", True)
    completed = Bench()
    completed.run()
    completed.core.suspend(completed.now)
    for rank in range(WORLD):
        completed.exit(rank, 0, completed=True)
    completed.all_stopped()
    assert completed.job.state == "SUCCEEDED"
    saved = Bench()
    saved.run()
    saved.core.suspend(saved.now)
    for rank in range(WORLD):
        saved.exit(rank, 0)
    saved.all_stopped()
    assert saved.job.state == "PENDING", "who saved and ended with 0 has not come to the end"


def test_the_exit_of_one_rank_on_a_draining_node_leaves_the_others_alive() -> None:
    bench = Bench(policy="replace", independent=True, min_nodes=1)
    bench.run(wrapped=False)
    bench.send(NodeHello("n0", "i", "ipc:///a", 8, draining="spot"))
    process = bench.job.processes["job/0"]
    report = WorkerExited(
        0, "job", bench.job.generation, "job/0", process.incarnation, 143, False, False, False, "", "", [], 0
    )
    bench.send(replace(report, drains="spot"))
    assert bench.job.processes["job/1"].alive


@pytest.mark.parametrize(
    ("change", "why"),
    [
        ({"name": "n" * 181}, "180 bytes at most"),
        ({"argv": ["x" * (8 << 20)]}, "are allowed"),
        ({"min_nodes": 1_000, "max_nodes": 1_000, "nproc_per_node": 100}, "100,000 ranks of this job are more than"),
    ],
)
def test_a_job_whose_roster_does_not_fit_into_a_message_is_refused(change: dict[str, Any], why: str) -> None:
    assert refusal(job_spec()) is None
    assert why in str(refusal(job_spec(**change)))


def test_of_a_thousand_nodes_that_were_heard_late_not_all_are_asked_at_once() -> None:
    core = Coordinator(1)
    names = [f"n{number}" for number in range(1_000)]
    for name in names:
        core.handle(0.0, name.encode(), NodeHello(name, "i", "", 8))
    waiting, now = set(names), 5.0
    while waiting:
        asked = set()
        for name in names:
            (answer,) = core.handle(now, name.encode(), Beat(name, "i", 1))
            assert isinstance(answer, Send)
            assert isinstance(answer.message, BeatAnswer)
            if not answer.message.known:
                asked.add(name)
                core.handle(now, name.encode(), NodeHello(name, "i", "", 8))
        assert 0 < len(asked) <= 200
        assert asked <= waiting, "each once"
        waiting -= asked
        now += 0.5


def test_the_status_names_ranks_that_have_finished() -> None:
    bench = Bench()
    bench.run()
    assert bench.core.status(0.0, 1).details["job"].finished == []
    bench.exit(0, 0, completed=True)
    assert bench.core.status(0.0, 1).details["job"].finished == ["job/0"]


def test_a_starting_job_says_whether_it_waits_for_the_import_of_torch() -> None:
    assert Bench(preload=["numpy", "torch"]).job.sentence == "starts the keepers (they import torch) and the store"
    assert Bench(preload=[]).job.sentence == "starts the keepers and the store"


def test_a_job_that_may_use_only_some_nodes_names_them_while_it_waits() -> None:
    bench = Bench(min_nodes=2, max_nodes=2)
    bench.job.only_on = ["n0", "gone"]
    bench.hello("n1")
    assert bench.job.sentence.endswith("free now: 8 on n0; its ranks may run only on n0, gone")


def test_restarts_and_incidents_agree_when_lighthouses_are_lost_with_their_events() -> None:
    bench = Bench()
    bench.run()
    bench.core.from_lighthouse(0.0, QuorumEvent("job", RANKS, 1, 1, 1, 0, 0, 0, [], 0.0, -1, []))
    # The iteration has gone to the next hundred, so it does not tell the number of restarts.
    bench.core.from_lighthouse(1.0, QuorumEvent("job", RANKS, 2, 1, 2, 0, 100, 2, [], 1.0, -1, []))
    assert (bench.job.restarts, bench.job.incidents.count) == (2, 2)
    # The third lighthouse has heard from no rank that knows the count.
    failure = Failure("faulted", "job/0", "g0r0", 0, "n0", 100, Cause("exception"), 2.0, 2.0, 2.0, "wrapper")
    bench.core.from_lighthouse(2.0, FailureEvent("job", RANKS, 3, 1, failure))
    bench.core.from_lighthouse(2.0, QuorumEvent("job", RANKS, 3, 2, 3, 0, 101, 1, [], 2.0, 100, []))
    assert (bench.job.restarts, bench.job.incidents.count) == (3, 3)
