"""The coordinator's rules for starting, restarting and ending a job."""

from __future__ import annotations

from typing import Any

import msgspec
import pytest
from msgspec.structs import replace

from seamark._protocol import cause_codes
from seamark._protocol.codec import decode, encode
from seamark._protocol.messages import (
    RANKS,
    AbortJob,
    Acknowledged,
    Beat,
    BeatAnswer,
    Cause,
    DecisionsRequest,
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
    Member,
    NodeHello,
    PrepareFailed,
    PrepareJob,
    QuorumEvent,
    Refused,
    ReportFailure,
    Roster,
    Stamps,
    StopJob,
    StopWorkers,
    StoreReady,
    SubmitJob,
    Timeline,
    Whereabouts,
    WorkerExited,
)
from seamarkd.common.detectors import NO_RANK_WORKS
from seamarkd.common.effects import Send
from seamarkd.common.worker_exits import NOT_STARTED, UNKNOWN_STATUS
from seamarkd.coordinator.core import Coordinator
from seamarkd.coordinator.handlers.user_requests import ENDED_KEPT
from seamarkd.coordinator.model.effects import NotifyFollowers, Persist, ToLighthouse
from seamarkd.coordinator.model.jobs.record import record
from seamarkd.coordinator.model.nodes.placement import refusal
from support.coordinator_bench import (
    STORE,
    WORLD,
    Bench,
    spec,
    to_the_lighthouse,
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
    effects = bench.send(StoreReady(bench.job.ranks.request, "job", "127.0.0.1", 20000, STORE))
    (roster,) = [effect.message for effect in effects if isinstance(effect, ToLighthouse)]
    assert isinstance(roster, Roster)
    assert (roster.generation, roster.min_members, roster.allowance) == (0, WORLD, 2)
    assert bench.told(Roster) == [], "agents get the roster once the lighthouse has it"
    bench.start_workers()
    assert bench.job.state == "RUNNING"


def test_a_late_acknowledgement_of_a_repeated_roster_is_accepted() -> None:
    bench = Bench()
    effects = bench.send(StoreReady(bench.job.ranks.request, "job", "127.0.0.1", 20000, STORE))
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
    bench.send(StoreReady(bench.job.ranks.request, "job", "127.0.0.1", 20000, STORE))
    assert bench.send(StoreReady(bench.job.ranks.request, "job", "127.0.0.1", 20000, STORE)) == []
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
    bench.send(PrepareFailed(bench.job.ranks.request + 1, "job", "of another time"))
    assert bench.job.state == "STARTING"


def test_a_job_waits_for_a_node_with_enough_slots_and_says_so() -> None:
    bench = Bench(min_nodes=2, max_nodes=2)
    assert bench.job.state == "PENDING"
    assert "2 nodes with 2 free slots" in bench.job.texts.sentence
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
    assert bench.core.jobs["next"].texts.sentence == waits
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
    assert (status.notice, status.datasets, status.incidents) == ("", [], 0)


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
    assert (bench.job.process_restarts, bench.job.restart.budget.remaining) == (1, 1)


def test_a_replacement_that_cannot_start_restarts_all_workers() -> None:
    bench = Bench()
    bench.run()
    last = WorkerExited(0, "job", 0, "job/1", "old", -9, True, False, False, "new", "/log", [], 1)
    bench.job.processes["job/1"].incarnation = "old"
    bench.send(last)
    bench.send(msgspec.structs.replace(last, incarnation="new", status=NOT_STARTED, replacement="", charged=0))
    assert bench.job.texts.sentence == "rank 1 could not be started; all workers are restarted"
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
    assert (bench.job.state, bench.job.ending.result) == ("SUCCEEDED", "its rank has completed")


def test_success_needs_every_rank() -> None:
    bench = Bench()
    bench.run()
    bench.exit(0, 0, completed=True)
    assert bench.job.state == "RUNNING"
    bench.exit(1, 0, completed=True)
    assert bench.told(StopWorkers)[0].final
    bench.all_stopped()
    assert (bench.job.state, bench.job.ending.result) == ("SUCCEEDED", "all 2 ranks completed")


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
    assert "rank 0 exited with code 1, and the 2 restarts of --max-restarts are used up" in bench.job.ending.result
    assert bench.job.ending.log_tail == ["last words"]


def test_restarts_are_forgotten_after_an_hour_without_a_fault_and_by_checkpoints() -> None:
    bench = Bench(max_restarts=1)
    bench.run()
    bench.exit(0, 1, replacement="a")
    assert bench.job.restart.budget.remaining == 0
    bench.core.tick(3_599.0)
    assert bench.job.restart.budget.remaining == 0
    bench.now = 3_600.0
    bench.hello()
    assert bench.told(Roster, bench.core.tick(bench.now))[0].allowance == 1
    bench.exit(0, 1, replacement="b")
    assert bench.job.restart.budget.remaining == 0
    bench.send(JobProgress("job", {"job/0": 5}, {"job/0": 10}))
    assert bench.job.restart.budget.remaining == 1
    assert bench.told(Roster)[0].allowance == 1


def test_a_checkpoint_gives_back_the_restarts_before_it_and_not_those_after_it() -> None:
    bench = Bench(max_restarts=3)
    bench.run()
    for bench.now in (10.0, 20.0, 30.0):
        assert bench.job.restart.budget.spend(bench.now)
    bench.send(JobProgress("job", {}, {}, checkpointed_ago=5.0))
    assert (bench.job.restart.budget.spent, bench.told(Roster)[0].allowance) == ([30.0], 2)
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
        assert (bench.job.state, bench.job.process_restarts, bench.job.restart.budget.spent) == ("RUNNING", 2, [8.0])
        return
    bench.all_stopped()
    assert bench.job.state == "FAILED"
    assert "the 1 restart of --max-restarts is used up" in bench.job.ending.result


def test_restart_abort_ends_the_job() -> None:
    bench = Bench()
    bench.run()
    bench.send(AbortJob("job", "job/1", "g0r1", "the data is poisoned"))
    assert bench.told(StopWorkers)[0].final
    bench.all_stopped()
    assert bench.job.state == "ABORTED"
    assert "rank 1" in bench.job.ending.result
    assert "the data is poisoned" in bench.job.ending.result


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
    assert "--restart-policy replace" in bench.job.ending.result


def test_a_store_that_can_not_start_fails_the_job_with_its_reason() -> None:
    bench = Bench()
    bench.send(PrepareFailed(bench.job.ranks.request, "job", "port 29500 is in use"))
    bench.all_stopped()
    assert (bench.job.state, bench.job.ending.result) == ("FAILED", "port 29500 is in use")


def test_a_keeper_that_was_killed_at_its_start_is_a_failed_start_of_the_job() -> None:
    bench = Bench(max_restarts=1)
    bench.send(PrepareFailed(bench.job.ranks.request, "job", "node n0: the keeper was killed", killed=True))
    assert (bench.job.state, bench.job.process_restarts, bench.job.restart.budget.remaining) == ("RESTARTING", 1, 0)
    assert bench.job.texts.notice == "", "whether it wraps its function nobody knows yet"
    bench.all_stopped()
    (order,) = bench.told(PrepareJob)
    assert (bench.job.state, order.request, order.store) == ("STARTING", bench.job.ranks.request, True)
    bench.send(PrepareFailed(bench.job.ranks.request, "job", "node n0: the keeper was killed", killed=True))
    bench.all_stopped()
    assert bench.job.state == "FAILED"
    assert bench.job.ending.result == "node n0: the keeper was killed, and the 1 restart of --max-restarts is used up"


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


@pytest.mark.parametrize("sign", ["a quorum", "a step"])
def test_an_unexpected_error_does_not_end_a_new_job_that_trains(sign: str) -> None:
    bench = Bench()
    bench.run()
    if sign == "a quorum":
        bench.job.iteration = 1
    else:
        bench.job.steps.last_at = 1.0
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
    until, asked = bench.job.ranks.stop_deadline, bench.job.ranks.request
    while bench.now < until:
        again = bench.send(StopJob(6, "job", "Ctrl-C"), b"operator")
        assert [answer.state for answer in bench.told(JobStatus, again)] == ["STOPPING"]
        assert (bench.job.ranks.stop_deadline, bench.job.ranks.request) == (until, asked)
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
    assert (bench.job.state, bench.job.ending.result) == ("SUCCEEDED", "all 2 ranks completed")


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
    assert bench.job.texts.sentence == "New quorum waits for job/1"
    assert bench.core.from_lighthouse(3.4, EventBeat(1, {"job": 0}, {})) == [NotifyFollowers("job")]
    assert bench.job.texts.sentence == "runs", "they go on without another quorum"
    bench.job.texts.say("failure: rank 1 lost")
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
    bench.job.state, bench.job.ending.log_tail = "FAILED", ["x" * 16_384]
    bench.core.jobs |= {f"job{number}": bench.job for number in range(ENDED_KEPT)}
    answer = bench.core.status(bench.now, 1)
    assert decode(encode(answer)) == answer
    (followed,) = bench.told(JobStatus, bench.send(FollowJob(2, "job"), b"operator"))
    assert followed.log_tail == bench.job.ending.log_tail


def test_an_unknown_job_is_refused() -> None:
    bench = Bench()
    for request in (FollowJob(1, "nope"), DecisionsRequest(1, "nope")):
        bench.send(request, b"o")
        assert bench.told(Refused)[0].code == "UNKNOWN_JOB"
    assert bench.send(ReportFailure("nope", "nope/0", "i0", "oom")) == []


def test_a_job_ends_well_without_the_ranks_that_its_assignment_dropped() -> None:
    bench = Bench(nodes=2, nproc_per_node=1, min_nodes=1, max_nodes=2)
    bench.run()
    bench.exit(1, 1, discarded=True)
    assert (bench.job.state, bench.job.process_restarts) == ("RUNNING", 0)
    bench.exit(0, 0, completed=True)
    assert bench.job.ending.outcome == "SUCCEEDED"
    assert bench.job.ending.result == "1 of 2 ranks completed, 1 was discarded by its rank assignment"


def test_a_job_of_which_too_few_ranks_are_left_fails_and_says_why() -> None:
    bench = Bench()
    bench.run()
    bench.exit(1, 1, discarded=True)
    assert bench.job.ending.outcome == "FAILED"
    assert bench.job.ending.result == "the job's rank assignment discarded rank 1: 1 rank is left, fewer than 2"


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
    hang = Cause(kind="hang", text=f"{NO_RANK_WORKS}: it took no step for 20.0 s", code=cause_codes.JOB_HANG)
    failure = Failure("faulted", "job/0", "g0r0", 0, "n0", 0, hang, 0.0, 0.0, 0.0, "wrapper")
    bench.core.from_lighthouse(0.0, QuorumEvent("job", RANKS, 1, 1, 1, 0, 0, 0, [], 0.0, -1, []))
    bench.core.from_lighthouse(0.0, FailureEvent("job", RANKS, 1, 2, failure))
    assert bench.job.texts.sentence == f"failure: {hang.text}"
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


def test_a_new_generation_does_not_inherit_the_completed_flag() -> None:
    bench = Bench()
    bench.run()
    bench.job.ranks.completed = True
    bench.exit(0, 1)
    bench.all_stopped()
    bench.run()
    assert not bench.job.ranks.completed


def test_an_abort_or_completion_during_a_suspend_ends_the_job_but_a_plain_exit_does_not() -> None:
    aborted = Bench()
    aborted.run()
    aborted.core.suspend(aborted.now)
    aborted.exit(0, 130)
    aborted.all_stopped()
    assert (aborted.job.state, "RestartAbort" in aborted.job.ending.result) == ("ABORTED", True)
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
        ({"min_nodes": 1_000, "max_nodes": 1_000, "nproc_per_node": 100}, "(world size 100,000) of this job are more"),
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
    assert Bench(preload=["numpy", "torch"]).job.texts.sentence == (
        "starts the fork servers (they import torch) and the TCPStore"
    )
    assert Bench(preload=[]).job.texts.sentence == "starts the fork servers and the TCPStore"


def test_a_job_that_may_use_only_some_nodes_names_them_while_it_waits() -> None:
    bench = Bench(min_nodes=2, max_nodes=2)
    bench.job.places.only_on = ["n0", "gone"]
    bench.hello("n1")
    assert bench.job.texts.sentence.endswith("free now: 8 on n0; its ranks may run only on n0, gone")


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
